"""A simulated solver cost: each step sleeps for a log-normal time, so that many ranks run side by side on few cores."""

from __future__ import annotations

import math
import time
from typing import Any

import gymnasium
import numpy as np

MEAN_S, SIGMA = 0.1, 0.5
Env = gymnasium.Env[Any, Any]


class Slow(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Steps take `factor` times MEAN_S on average."""

    def __init__(self, env: Env, factor: float = 1.0) -> None:
        super().__init__(env)
        self._mu, self._random = math.log(factor * MEAN_S) - SIGMA**2 / 2, np.random.default_rng()

    def step(self, action: Any) -> Any:
        """Sleep, then step."""
        time.sleep(self._random.lognormal(self._mu, SIGMA))
        return self.env.step(action)


def briefly(env: Env) -> Env:
    """Give steps 20 ms, which is about the least that lets 32 ranks run side by side on two cores."""
    return Slow(env, 0.2)
