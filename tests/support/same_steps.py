"""What several test modules share with test_tasks.py."""

from __future__ import annotations

import dataclasses

import numpy as np

from gala_mpi.envs.simulators import Simulators, Step
from gala_mpi.settings import EnvironmentConfig

ODD = EnvironmentConfig(env="odd_tasks:Odd-v0", simulators=5, env_kwargs=("length=6",))


def play(simulators: Simulators, steps: int = 40) -> list[Step]:
    """Steps by actions that are the same each time, some of them out of bounds."""
    rng = np.random.default_rng(1)
    first = simulators.reset(10)
    played = [simulators.step(rng.normal(size=(simulators.count, 2)).astype(np.float32)) for _ in range(steps)]
    return [dataclasses.replace(played[0], observations=first), *played]


def assert_same(ours: list[Step], others: list[Step]) -> None:
    for one, other in zip(ours, others, strict=True):
        for field in dataclasses.fields(Step):
            pair = getattr(one, field.name), getattr(other, field.name)
            # These are arrays of arrays.
            for rows in zip(*pair, strict=True) if field.name == "finals" and one.finals is not None else [pair]:
                np.testing.assert_array_equal(*rows)
