"""Environments that trigger a heuristic which no tuning task does. They count towards no score of the suite."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete
from gymnasium.wrappers import TransformObservation

from gala_mpi.gossip.traffic import ExchangeCounters
from suite.plants import Array, Design, Heater, Plant


@contextmanager
def slow_mixes(delay_s: float) -> Iterator[None]:
    """Let each exchange within the block spin for `delay_s` of processor time, as MPI does on a slow link."""
    timed = ExchangeCounters.timed

    @contextmanager
    def delayed(counters: ExchangeCounters) -> Iterator[None]:
        with timed(counters):
            until_s = time.thread_time() + delay_s
            while time.thread_time() < until_s:
                pass
            yield

    with mock.patch.object(ExchangeCounters, "timed", delayed if delay_s else timed):
        yield


def without_velocity(env: gymnasium.Env[Any, Any]) -> gymnasium.Env[Any, Any]:
    """Wrap a pendulum so that it shows only the cosine and the sine of its angle."""
    return TransformObservation(env, lambda observation: observation[:2], Box(-1, 1, (2,)))


class TimedHeater(Heater):
    """The heater as a batch process: its episodes terminate, all at one length. Each step also earns 100."""

    def step(self, action: Array) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        observation, reward, _, truncated, info = super().step(action)
        return observation, reward + 100, truncated, False, info


class NoisyHeater(Heater):
    """Its thermometer errs by 2 K, and its set point jumps at every 40th step."""

    def step(self, action: Array) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        if self.steps % 40 == 39:
            self.state[1] = self.np_random.uniform(310, 350)
        observation, reward, terminated, truncated, info = super().step(action)
        observation[0] += self.np_random.normal(0, 2)
        return observation, reward, terminated, truncated, info


class Redesign(Design):
    """The design problem with its optimum on the opposite side."""

    @staticmethod
    def control(seen: Array) -> Array:
        return -Design.control(seen)


class Setpoint(Plant):
    """A level is to reach its set point within episodes of five steps, which end by truncation."""

    observation_space = Box(-np.inf, np.inf, (2,))
    action_space = Box(-1, 1, (1,))
    length = 5

    def begin(self) -> Array:
        return self.np_random.uniform(-0.5, 0.5, 2)

    def advance(self, action: Array) -> float:
        self.state[0] += 0.5 * action[0]
        return -abs(float(self.state[0] - self.state[1]))


class Recall(Plant):
    """A set point is shown only in the first step, and the action is to stay at it for 16."""

    observation_space = Box(-1, 1, (1,))
    action_space = Box(-1, 1, (1,))
    length = 16

    def begin(self) -> Array:
        self.set_point = float(self.np_random.choice([-0.5, 0.5]))
        return np.array([self.set_point])

    def advance(self, action: Array) -> float:
        self.state[:] = 0
        return -abs(float(action[0]) - self.set_point)


class Corridor(gymnasium.Env[Any, Any]):
    """Only the last of 30 cells has a reward. Random play reaches it in about one of 200 episodes."""

    cells = 30
    length = 100
    observation_space = Discrete(cells)
    action_space = Discrete(2)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[int, dict[str, Any]]:
        super().reset(seed=seed)
        self.cell = 0
        self.steps = 0
        return self.cell, {}

    def step(self, action: int) -> tuple[int, float, bool, bool, dict[str, Any]]:
        self.cell = max(self.cell + (1 if action else -1), 0)
        self.steps += 1
        arrived = self.cell == self.cells - 1
        return self.cell, float(arrived), arrived, not arrived and self.steps >= self.length, {}
