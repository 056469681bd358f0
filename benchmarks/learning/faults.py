"""A cheap task for real_simulators.py, and a wrapper that injects faults. That needs --workers: it may kill one."""

from __future__ import annotations

import math
import os
import signal
from typing import Any

import gymnasium
import numpy as np

from gala_mpi.envs.instance import current_instance

SHARE, LENGTH = 0.01, 10


class Homing(gymnasium.Env[Any, Any]):
    """Move a point of the plane to the origin. Each step costs its distance."""

    observation_space, action_space = gymnasium.spaces.Box(-np.inf, np.inf, (2,)), gymnasium.spaces.Box(-1, 1, (2,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        """Begin at a random place."""
        super().reset(seed=seed)
        self._place, self._steps = self.np_random.uniform(-4, 4, 2).astype(np.float32), 0
        return self._place, {}

    def step(self, action: Any) -> Any:
        """Move by `action`."""
        self._place, self._steps = self._place + action, self._steps + 1
        return self._place, -math.hypot(*self._place), False, self._steps == LENGTH, {}


class Faulty(gymnasium.Wrapper[Any, Any, Any, Any]):
    """At a random step of 1 % of episodes: an exception, a NaN observation, an infinite reward, or SIGKILL."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self._left = -1
        self._random = np.random.default_rng([current_instance().seed, 1])

    def reset(self, **options: Any) -> Any:
        """Decide whether, and when, this episode fails."""
        self._left = int(self._random.integers(LENGTH)) + 1 if self._random.random() < SHARE else -1
        return self.env.reset(**options)

    def step(self, action: Any) -> Any:
        """A step, or the fault."""
        observation, reward, *rest = self.env.step(action)
        self._left -= 1
        match self._random.integers(4) if self._left == 0 else None:
            case 0:
                raise FloatingPointError("the solver has diverged")
            case 1:
                observation = observation * math.nan
            case 2:
                reward = math.inf
            case 3:
                os.kill(os.getpid(), signal.SIGKILL)
        return observation, reward, *rest


class StrictTaxi(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Taxi-v4, which fails on a forbidden action."""

    def __init__(self) -> None:
        super().__init__(gymnasium.make("Taxi-v4"))

    def step(self, action: Any) -> Any:
        """Raises ValueError if the mask forbids the action."""
        taxi: Any = self.unwrapped
        if not taxi.action_mask(taxi.s)[action]:
            raise ValueError(f"action {action} is forbidden")
        return super().step(action)
