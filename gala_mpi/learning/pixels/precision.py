"""Which number format is faster: that depends on the processor, the network and the batch, so it is measured."""

from __future__ import annotations

import time
from collections.abc import Sequence

import torch

from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.pixels.sparse import has_sparse_body
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.rollout.collector import make_passes
from gala_mpi.learning.rollout.engine import Engine

# Of a trial: A2C's usual rollout. PPO's minibatches are mostly larger, so for PPO the trial is an estimate.
STEPS = 5
TRIALS = 4
FORMATS = (torch.float32, torch.bfloat16)
# A smaller gain may be noise, and is not worth the rounding.
LEAST_GAIN = 1.1
# Without instructions for it bfloat16 may take many times as long. No more trials are needed to see that.
HOPELESS = 0.25


def speed_of_bfloat16(policy: Policy, observations: torch.Tensor, *, several: bool) -> float:
    """How many times as fast as float32 it computes a short rollout and its gradient on a CPU; 0 if it fails. Local.

    `policy` must be one that is not needed afterwards. `observations` (N, ...) are those of all simulators; `several`
    is as for a `Collector`. The time is that of this thread, so other programs on its core count for little.
    """
    FlatParameters(policy)
    shown = _moving(observations) if has_sparse_body(policy) else [observations] * (STEPS + 1)
    try:
        ways = [make_passes(policy, STEPS, observations, one, several=several) for one in FORMATS]
        return _ratio(ways, shown)
    except RuntimeError:
        # A user's network may need what torch lacks in bfloat16. Any other error comes again with the first rollout.
        return 0.0


def _moving(like: torch.Tensor) -> list[torch.Tensor]:
    """Stacks of frames for each step, in which 1 pixel of 36 changes. Blank ones would cost the sparse path nothing."""
    shown = [torch.full_like(like, 100) for _ in range(STEPS + 1)]
    for step, stacks in enumerate(shown):
        stacks[..., : like.shape[-2] // 2 : 3, : like.shape[-1] // 2 : 3] = step
    return shown


def _ratio(ways: Sequence[Engine], shown: Sequence[torch.Tensor]) -> float:
    """The best time of the first way over that of the second."""
    best_s = [float("inf")] * 2
    for trial in range(TRIALS):
        for index, passes in enumerate(ways):
            began_s = time.thread_time()
            passes.begin()
            for step, observations in enumerate(shown):
                passes.forward(step, observations)
            outputs, values = passes.replay()
            (outputs.sum() + values.sum()).backward()  # type: ignore[no-untyped-call]
            best_s[index] = min(best_s[index], max(time.thread_time() - began_s, 1e-9))
        # The first trial also chooses the kernels.
        if trial and best_s[0] / best_s[1] < HOPELESS:
            break
    return best_s[0] / best_s[1]


def precision_for(speed: float | None) -> torch.dtype:
    """What a rank takes, by the speed of bfloat16 there. None is a GPU, where launches and copies take most time."""
    return torch.bfloat16 if speed is not None and speed >= LEAST_GAIN else torch.float32


def describe_precision(speeds: Sequence[float | None]) -> str:
    """What the ranks have chosen and why, in one line."""
    fast = [precision_for(speed) for speed in speeds].count(torch.bfloat16)
    mixed = f"bfloat16 on {fast} of {len(speeds)} ranks, float32 on the others"
    chosen = {0: "float32", len(speeds): "bfloat16"}.get(fast, mixed)
    if not (timed := [speed for speed in speeds if speed is not None]):
        return f"precision auto: {chosen}, as always on a GPU"
    between = " to ".join(dict.fromkeys(f"{speed:.2f}" for speed in (min(timed), max(timed))))
    return f"precision auto: {chosen}; in bfloat16 the network was {between} times as fast as in float32"
