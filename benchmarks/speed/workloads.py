"""Cheap environments and a network for throughput.py, on which no default was tuned."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces
from torch import nn

STATES = 8
SIDE = 64
DOT = 4
Stepped = tuple[Any, float, bool, bool, dict[str, Any]]


class Vector(gymnasium.Env[Any, Any]):
    """A stable linear plant with two actuators, whose sensors mix its states."""

    sensors = 16
    episode_steps = 200

    def __init__(self) -> None:
        generator = np.random.default_rng(0)
        self._sensing = (generator.normal(size=(self.sensors, STATES)) / 3).astype(np.float32)
        self._acting = (generator.normal(size=(STATES, 2)) / 10).astype(np.float32)
        self.observation_space = spaces.Box(-np.inf, np.inf, (self.sensors,), np.float32)
        self.action_space = spaces.Box(-1, 1, (2,), np.float32)

    def _observe(self) -> Any:
        return self._sensing @ self._state

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Begin at a random state."""
        super().reset(seed=seed)
        self._steps = 0
        self._state = self.np_random.normal(size=STATES).astype(np.float32)
        return self._observe(), {}

    def step(self, action: Any) -> Stepped:
        """Take a step, which costs the squared state."""
        self._steps += 1
        self._state = 0.97 * self._state + self._acting @ np.asarray(action, np.float32)
        return self._observe(), -float(self._state @ self._state), False, self._steps >= self.episode_steps, {}


class Wide(Vector):
    """The linear plant with 2,000 sensors."""

    sensors = 2000


class Parts(Vector):
    """The linear plant, whose observations are a Dict of four parts."""

    def __init__(self) -> None:
        super().__init__()
        self.observation_space = spaces.Dict({key: spaces.Box(-np.inf, np.inf, (4,), np.float32) for key in "abcd"})

    def _observe(self) -> Any:
        return dict(zip("abcd", super()._observe().reshape(4, 4), strict=True))


class Drawn(gymnasium.Env[Any, Any]):
    """A dot in a colour image, which is to be moved to the middle."""

    observation_space = spaces.Box(0, 255, (SIDE, SIDE, 3), np.uint8)
    action_space = spaces.Discrete(4)
    episode_steps = 100

    def _background(self) -> Any:
        return np.zeros((SIDE, SIDE, 3), np.uint8)

    def _observe(self) -> Any:
        image = self._background()
        for colour, (down, across) in enumerate((self._place, (30, 30))):
            image[down : down + DOT, across : across + DOT, colour] = 255
        return image

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Begin at a random place."""
        super().reset(seed=seed)
        self._steps = 0
        self._place = self.np_random.integers(0, SIDE - DOT, 2).tolist()
        return self._observe(), {}

    def step(self, action: Any) -> Stepped:
        """Move by two pixels, at the cost of the distance to the middle."""
        axis, forwards = divmod(int(action), 2)
        self._steps += 1
        self._place[axis] = min(max(self._place[axis] + (2 if forwards else -2), 0), SIDE - DOT - 1)
        distance = sum(abs(coordinate - 30) for coordinate in self._place)
        return self._observe(), -distance / 60, False, self._steps >= self.episode_steps, {}


class Noisy(Drawn):
    """The dot as a camera would show it, with noise in every pixel."""

    def _background(self) -> Any:
        return np.frombuffer(self.np_random.bytes(SIDE * SIDE * 3), np.uint8).reshape(SIDE, SIDE, 3) // 8


def network(space: spaces.Box) -> nn.Module:
    """Make a user's own body."""
    return nn.Sequential(nn.Linear(space.shape[0], 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh())
