"""--precision auto takes what was faster, and says so."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.learning.pixels import tuning as precision
from gala_mpi.learning.policies.networks import make_policy, parameter_generator
from gala_mpi.settings import PolicyConfig


@pytest.mark.parametrize(("core", "several"), [("none", False), ("none", True), ("gru", False)])
@pytest.mark.parametrize(("times_s", "speed"), [([9, 90, 3, 2, 4, 2, 5, 7], 1.5), ([9, 90, 3, 30], 0.1)])
def test_the_best_trials_count_and_a_hopeless_one_is_the_last(
    core: str, several: bool, times_s: list[int], speed: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = itertools.chain.from_iterable((0, time_s) for time_s in times_s)
    monkeypatch.setattr(precision, "time", SimpleNamespace(thread_time=lambda: next(clock)))
    seen = Observations.of(spaces.Box(0, 1, (10, 10, 4), np.uint8))
    policy = make_policy(PolicyConfig(core=core), seen, Actions.of(spaces.Discrete(3)), parameter_generator(1))
    found = precision.speed_of_bfloat16(policy, torch.zeros(2, *seen.shape, dtype=torch.uint8), several=several)
    assert found == pytest.approx(speed) and next(clock, None) is None


def test_a_network_that_cannot_compute_in_bfloat16_gets_float32() -> None:
    seen = Observations.of(spaces.Box(0, 1, (10, 10, 4), np.uint8))
    policy = make_policy(PolicyConfig(), seen, Actions.of(spaces.Discrete(3)), parameter_generator(1))

    def refuse(_module: object, _given: object, features: torch.Tensor) -> None:
        if features.dtype == torch.bfloat16:
            raise RuntimeError("not implemented for 'BFloat16'")

    policy.body.register_forward_hook(refuse)
    speed = precision.speed_of_bfloat16(policy, torch.zeros(2, *seen.shape, dtype=torch.uint8), several=True)
    assert speed == 0 and precision.precision_for(speed) == torch.float32


@pytest.mark.parametrize(
    ("speeds", "said"),
    [
        ([1.5, 1.2], "bfloat16; in bfloat16 the network was 1.20 to 1.50 times as fast"),
        ([1.05, 1.05], "float32; in bfloat16 the network was 1.05 times as fast"),
        ([0.1, 1.4, None], "bfloat16 on 1 of 3 ranks, float32 on the others; in bfloat16 the network was 0.10 to 1.40"),
        ([None], "float32, as always on a GPU"),
    ],
)
def test_one_line_tells_what_all_ranks_have_chosen(speeds: list[float | None], said: str) -> None:
    assert precision.describe_precision(speeds).startswith(f"precision auto: {said}")
