"""A wrapper that makes the simulators of rank 1 slow: --wrapper slow:slow."""

from __future__ import annotations

import os
import time
from typing import Any

import gymnasium

RANK = os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK"))


class Slow(gymnasium.Wrapper):
    """Its steps take 20 ms."""

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        time.sleep(0.02)
        return super().step(action)


def slow(env: gymnasium.Env) -> gymnasium.Env:
    """The environment, on rank 1 a slow one."""
    return Slow(env) if RANK == "1" else env


def all_slow(env: gymnasium.Env) -> gymnasium.Env:
    """A slow one on every rank: a run that is only waited for leaves the cores to other tests."""
    return Slow(env)
