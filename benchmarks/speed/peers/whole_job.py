"""Another library trains with the network and batch of a whole gala-mpi job, in one process, for versions.py.

    python whole_job.py sb3|sbx|rltools CONFIG.toml RANKS SECONDS

Prints steps per second after a warm-up, or null if the library cannot train the task. None normalises anything.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
import tomllib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

Update = Callable[[], object]


def sbx(given: dict[str, Any], simulators: int) -> Update:
    """What takes one rollout and its epochs."""
    from stable_baselines3.common.env_util import make_vec_env

    activation = getattr(importlib.import_module("flax.linen"), given["activation"])
    model = importlib.import_module("sbx").PPO(
        "MlpPolicy",
        make_vec_env(given["env"], simulators),
        n_steps=given["rollout_steps"],
        n_epochs=given["epochs"],
        batch_size=simulators * given["rollout_steps"] // given["minibatches"],
        policy_kwargs={"net_arch": given["hidden"], "activation_fn": activation},
    )
    return lambda: model.learn(1, reset_num_timesteps=False)


def rltools(given: dict[str, Any], simulators: int) -> Update | None:
    """The same; None for discrete actions, which its Python interface lacks."""
    if not isinstance(gymnasium.make(given["env"]).action_space, gymnasium.spaces.Box):
        return None
    network = {
        "HIDDEN_DIM": given["hidden"][0],
        "NUM_LAYERS": len(given["hidden"]) + 1,
        "ACTIVATION_FUNCTION": given["activation"].upper(),
    }
    module = importlib.import_module("rltools").PPO(
        lambda: gymnasium.wrappers.RescaleAction(gymnasium.make(given["env"]), np.float32(-1), np.float32(1)),
        interface_name=given["env"].replace("-", "_"),
        enable_evaluation=False,
        TOTAL_STEP_LIMIT=10**8,
        EPISODE_STEP_LIMIT=gymnasium.spec(given["env"]).max_episode_steps,
        N_ENVIRONMENTS=simulators,
        ON_POLICY_RUNNER_STEPS_PER_ENV=given["rollout_steps"],
        N_EPOCHS=given["epochs"],
        BATCH_SIZE=simulators * given["rollout_steps"] // given["minibatches"],
        OPTIMIZER_ALPHA=given["learning_rate"],
        **{f"{part}_{name}": value for part in ("ACTOR", "CRITIC") for name, value in network.items()},
    )
    update: Update = module.State(1).step
    return update


def stable_baselines_speed(settings: str, ranks: int, seconds: float) -> float:
    """Return the steps per second of stable-baselines3, with a thread of torch for each core."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    import torch
    from peers import stable_baselines
    from peers.protocol import Meter

    from gala_mpi import load_preset

    config = load_preset(settings)
    environment = replace(config.environment, simulators=ranks * config.environment.simulators)
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    meter = Meter(seconds, time.monotonic)
    stable_baselines.train(replace(config, environment=environment), meter)
    rate: float = meter.rate
    return rate


def speed(peer: str, settings: str, ranks: str, seconds: str) -> float | None:
    """Return the steps per second."""
    if peer == "sb3":
        return stable_baselines_speed(settings, int(ranks), float(seconds))
    config = tomllib.loads(Path(settings).read_text("utf-8"))
    given = config["environment"] | config["policy"] | config["learner"]
    simulators = int(ranks) * int(given["simulators"])
    if (update := {"sbx": sbx, "rltools": rltools}[peer](given, simulators)) is None:
        return None
    for _ in range(3):
        update()
    began_s, steps = time.monotonic(), 0
    while time.monotonic() - began_s < float(seconds):
        update()
        steps += simulators * given["rollout_steps"]
    return steps / (time.monotonic() - began_s)


if __name__ == "__main__":
    print(json.dumps(speed(*sys.argv[1:])))
