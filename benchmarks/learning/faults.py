"""The wrapper with which real_simulators.py injects faults. It needs --workers, as it may kill its process."""

from __future__ import annotations

import math
import os
import signal
from typing import Any

import gymnasium
import numpy as np

from gala_mpi.learning.envs.instance import current_instance

SHARE = 0.01


class Faulty(gymnasium.Wrapper[Any, Any, Any, Any]):
    """At a random step of 1 % of episodes: an exception, a NaN observation, an infinite reward, or SIGKILL."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        assert env.spec is not None and env.spec.max_episode_steps is not None
        self._length, self._left = env.spec.max_episode_steps, -1
        self._random = np.random.default_rng([current_instance().seed, 1])

    def reset(self, **options: Any) -> Any:
        """Decide whether, and when, this episode fails."""
        self._left = int(self._random.integers(self._length)) + 1 if self._random.random() < SHARE else -1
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
