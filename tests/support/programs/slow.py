"""A wrapper that makes the simulators of rank 1 slow: --wrapper slow:slow."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import gymnasium

RANK = os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK"))


class Slow(gymnasium.Wrapper):
    """Its steps take `step_s` longer."""

    def __init__(self, env: gymnasium.Env, step_s: float = 0.02) -> None:
        super().__init__(env)
        self._step_s = step_s

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        time.sleep(self._step_s)
        return super().step(action)


def slow(env: gymnasium.Env) -> gymnasium.Env:
    """The environment, on rank 1 a slow one."""
    return Slow(env) if RANK == "1" else env


def all_slow(env: gymnasium.Env) -> gymnasium.Env:
    """A slow one on every rank: a run that is only waited for leaves the cores to other tests."""
    return Slow(env)


def slow_to_stop(env: gymnasium.Env) -> gymnasium.Env:
    """A very slow one on every rank: an update takes longer than a launcher waits before it kills."""
    return Slow(env, 0.1)


def held(env: gymnasium.Env) -> gymnasium.Env:
    """A very slow one in a run with all-reduce that starts while the file `hold` is there."""
    return Slow(env, 0.2) if "allreduce" in sys.argv and Path("hold").exists() else env
