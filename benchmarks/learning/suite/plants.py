"""The suite's own environments. Each `control` is the conventional controller whose return scores 1."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.spaces import Box, MultiDiscrete

Array = npt.NDArray[Any]


def saturated(action: npt.ArrayLike) -> Array:
    """Clip an action to the bounds of an actuator."""
    return np.asarray(np.clip(action, -1, 1))


class Plant(gymnasium.Env[Array, Array], ABC):
    """Episodes have a fixed `length`. They end by truncation, unless that is one step."""

    length: int
    state: Array

    @abstractmethod
    def begin(self) -> Array:
        """Draw the first state, which is also the observation."""

    @abstractmethod
    def advance(self, action: Array) -> float:
        """Change the state; returns the reward."""

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Array, dict[str, Any]]:
        super().reset(seed=seed)
        self.steps, self.state = 0, self.begin()
        return self.state.astype(np.float32), {}

    def step(self, action: Array) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        self.steps += 1
        reward = self.advance(action)
        return self.state.astype(np.float32), reward, self.length == 1, 1 < self.length <= self.steps, {}


class Gantry(Plant):
    """Four frictionless axes are to stop at zero."""

    observation_space, action_space, length = Box(-np.inf, np.inf, (8,)), Box(-1, 1, (4,)), 150

    def begin(self) -> Array:
        return np.concatenate([self.np_random.uniform(-1, 1, 4), np.zeros(4)])

    def advance(self, action: Array) -> float:
        self.state[4:] += 0.08 * action
        self.state[:4] += 0.08 * self.state[4:]
        return -float(np.abs(self.state[:4]).sum()) / 4

    @staticmethod
    def control(seen: Array) -> Array:
        return saturated(-10 * seen[:4] - 5 * seen[4:])


class Heater(Plant):
    """Power arrives 8 steps late. The policy sees the temperature and its set point in kelvin, and the recent power."""

    observation_space, action_space, length = Box(-np.inf, np.inf, (3,)), Box(-1, 1, (1,)), 120

    def begin(self) -> Array:
        self.pipe = deque([0.0] * 8)
        return np.append(self.np_random.uniform(310, 350, 2), 0.0)

    def advance(self, action: Array) -> float:
        self.pipe.append(float(action[0]))
        self.state[0] += 0.05 * (330 + 40 * self.pipe.popleft() - self.state[0])
        self.state[2] = sum(self.pipe) / 8
        return -abs(float(self.state[0] - self.state[1]))

    @staticmethod
    def control(seen: Array) -> Array:
        predicted = seen[0] + (1 - 0.95**8) * (330 + 40 * seen[2] - seen[0])
        return saturated([(seen[1] - 330) / 40 + 0.2 * (seen[1] - predicted)])


class Design(Plant):
    """One design of four parameters for a given load. The reward is an efficiency of at most 90 %."""

    observation_space, action_space, length = Box(-1, 1, (1,)), Box(-1, 1, (4,)), 1

    def begin(self) -> Array:
        return self.np_random.uniform(-1, 1, 1)

    def advance(self, action: Array) -> float:
        error = action - self.control(self.state)
        return 90 - float(error @ error)

    @staticmethod
    def control(seen: Array) -> Array:
        return np.array([0.6, -0.3, 0.5 * seen[0], seen[0] ** 2 - 0.5])


class Reservoirs(Plant):
    """Three pumps with three settings each keep tanks in series half full, for 5,000 hours of a daily demand."""

    observation_space, action_space, length = Box(-1, 1, (4,)), MultiDiscrete([3, 3, 3]), 5000

    def begin(self) -> Array:
        return np.append(self.np_random.uniform(-0.5, 0.5, 3), 0.0)

    def advance(self, action: Array) -> float:
        flows, cost = [*action.tolist(), 1 + self.state[3]], 0.0
        for tank in range(3):
            self.state[tank] = min(max(self.state[tank] + 0.05 * (flows[tank] - flows[tank + 1]), -1), 1)
            cost += abs(self.state[tank])
        self.state[3] = 0.6 * math.sin(math.tau * self.steps / 24) + self.np_random.uniform(-0.4, 0.4)
        return -float(cost)

    @staticmethod
    def control(seen: Array) -> Array:
        flows = [1 + seen[3]]
        for level in seen[2::-1]:
            flows.insert(0, min(max(round(flows[0] - level / 0.05), 0), 2))
        return np.array(flows[:3])


class Springs(Plant):
    """A chain of twelve undamped masses between two walls, each with an actuator. The cost is their energy."""

    observation_space, action_space, length = Box(-np.inf, np.inf, (24,)), Box(-1, 1, (12,)), 100
    stiffness = 2 * np.eye(12) - np.eye(12, k=1) - np.eye(12, k=-1)

    def begin(self) -> Array:
        return self.np_random.uniform(-1, 1, 24)

    def advance(self, action: Array) -> float:
        position, velocity = self.state[:12], self.state[12:]
        velocity += 0.1 * (action - self.stiffness @ position)
        position += 0.1 * velocity
        return -float(velocity @ velocity + position @ self.stiffness @ position) / 2

    @staticmethod
    def control(seen: Array) -> Array:
        return saturated(-2 * seen[12:])
