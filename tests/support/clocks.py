"""Environments whose reset leaves their time running, which they pay as the reward."""

import os

import gymnasium
import numpy as np

import gala_mpi

MODEL = {"time": 0, "steps": 0, "open": 0}
np.random.seed(7)  # noqa: NPY002


class Clock(gymnasium.Env):
    """Its instances also differ by their index, their seed and what the constructor draws."""

    observation_space = action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def __init__(self):
        me = gala_mpi.current_instance()
        self.time = me.index + me.seed % 100 + np.random.random()  # noqa: NPY002

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.time += 1
        self.steps += 1
        return np.zeros(1, np.float32), self.time, self.steps == 4, False, {}


class Anonymous(Clock):
    """It does not ask which instance it is."""

    def __init__(self, start=0):
        self.time = start + np.random.random()  # noqa: NPY002


class Library(Clock):
    """Its time lies in the module, and no constructor restores it."""

    def step(self, action):
        MODEL["time"] += 1
        self.time = MODEL["time"]
        return super().step(action)


class OnlyOnce(Library):
    """A process can load it only once."""

    def __init__(self):
        assert MODEL.get("process") != os.getpid(), "already allocated"
        MODEL["process"] = os.getpid()


class Licensed(Clock):
    """There are two licences."""

    def __init__(self):
        super().__init__()
        MODEL["open"] += 1
        assert MODEL["open"] <= 2

    def close(self):
        MODEL["open"] -= 1


class Steady(Clock):
    """Deterministic: every episode pays its actions."""

    def step(self, action):
        observation, _, *rest = super().step(action)
        return observation, 0.1 * float(action[0]), *rest


class Unit(Clock):
    """All instances of a process share one episode, which has 10 steps and pays -10."""

    def reset(self, *, seed=None, options=None):
        MODEL["steps"] = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        MODEL["steps"] += 1
        return np.zeros(1, np.float32), -1.0, False, MODEL["steps"] >= 10, {}
