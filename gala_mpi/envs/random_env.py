"""Observations at random, for checks that must spend no step of the real simulators."""

from __future__ import annotations

import copy
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from gala_mpi.envs.spaces import Actions, Observations, Space

# Bounds beyond it are those of a type. Of such numbers a network makes infinite ones, which are like no others. Not a
# float: float16 cannot hold it.
FARTHEST = np.float64(1e15)


def likely(space: Space) -> Space:
    """Return the space without bounds that say nothing of what is seen."""
    if isinstance(space, spaces.Dict):
        return spaces.Dict({name: likely(part) for name, part in space.items()})
    if isinstance(space, spaces.Tuple):
        return spaces.Tuple([likely(part) for part in space])
    if isinstance(space, spaces.Box) and space.dtype.kind == "f":
        low = np.where(space.low < -FARTHEST, -np.inf, space.low)
        return spaces.Box(low, np.where(space.high > FARTHEST, np.inf, space.high), dtype=space.dtype.type)
    return space


class RandomEnv(gymnasium.Env[Any, Any]):
    """Has these spaces, and allows every action. Rewards are noise, and episodes end in both ways."""

    def __init__(self, observations: Observations, actions: Actions) -> None:
        self.observation_space = observations.space
        self.action_space = actions.space
        self._space = copy.deepcopy(likely(observations.unmasked.space))
        self._mask = None if observations.inner is None else np.ones(sum(actions.choices), np.bool_)

    def _show(self) -> object:
        return self._space.sample() if self._mask is None else (self._space.sample(), self._mask)

    def reset(self, *, seed: int | None = None, options: object = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        if seed is not None:
            self._space.seed(seed)
        return self._show(), {}

    def step(self, action: object) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        end = self.np_random.random()
        return self._show(), self.np_random.normal(), end < 0.1, end > 0.9, {}
