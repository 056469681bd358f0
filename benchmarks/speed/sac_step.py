"""SAC's gradient steps on one core, in turns with those of stable-baselines3 and SBX, on HalfCheetah's spaces.

    taskset -c 0 python benchmarks/speed/sac_step.py

All have the same widths and batch, and draw it from their replay. Here ours trains its actor at every step, as they do;
only ours has layer norms. A line of JSON gives the processor time of our step, and how many times as long theirs takes:
the lowest, median and highest of the rounds. SBX needs benchmarks/speed/peers/setup.sh.
"""

from __future__ import annotations

import json
import pkgutil
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch

import gala_mpi
from gala_mpi.learning.algorithms.sac import learner

ENV, STEPS, ROUNDS = "HalfCheetah-v5", 64, 7
# Widths of the actor and the critics, and the batch: our default on many ranks, on one, and their default.
SIZES = (64, 128, 32), (64, 128, 128), (256, 256, 256)


def peer(package: str, actor: int, critic: int, batch: int) -> Callable[[], object]:
    """What takes STEPS gradient steps, and waits for their losses."""
    widths = {"net_arch": {"pi": [actor] * 2, "qf": [critic] * 2}}
    model = pkgutil.resolve_name(f"{package}:SAC")("MlpPolicy", ENV, learning_starts=999, policy_kwargs=widths)
    return partial(model.learn(500).train, gradient_steps=STEPS, batch_size=batch)


def processor_s(work: Callable[[], object]) -> float:
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


class Compare(gala_mpi.Callback):
    """Measures within a real run, once its replay has rows."""

    def __init__(self, sizes: tuple[int, int, int]) -> None:
        self._sizes, self._peers = sizes, {name: peer(name, *sizes) for name in ("stable_baselines3", "sbx")}

    def on_end(self, state: gala_mpi.TrainingState) -> None:
        algorithm: Any = state._rank.parts.algorithm
        work = [lambda: [algorithm._learner.step() for _ in range(STEPS)], *self._peers.values()]
        with state._rank.handover.locked():
            # The first rounds compile.
            ours, *theirs = np.array([[processor_s(one) for one in work] for _ in range(ROUNDS + 2)][2:]).T
        ratios = {
            name: np.percentile(one / ours, [0, 50, 100]).round(2).tolist()
            for name, one in zip(self._peers, theirs, strict=True)
        }
        print(json.dumps({"sizes": self._sizes, "step_ms": round(1e3 * np.median(ours) / STEPS, 2), **ratios}))


def main() -> None:
    """One line for each size."""
    torch.set_num_threads(1)
    learner.ACTOR_EVERY = 1
    for actor, critic, batch in SIZES:
        given: dict[str, Any] = {
            "hidden": [actor] * 2,
            "critic_hidden": [critic] * 2,
            "replay_batch": batch,
            "learning_starts": 999,
        }
        with tempfile.TemporaryDirectory() as out:
            gala_mpi.train(
                ENV,
                algorithm="sac",
                total_steps=500,
                out=out,
                verbose=False,
                callbacks=[Compare((actor, critic, batch))],
                **given,
            )


if __name__ == "__main__":
    main()
