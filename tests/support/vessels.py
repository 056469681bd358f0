"""A small plant in several variations, and controllers for it."""

from pathlib import Path

import gymnasium
import numpy as np


class Vessel(gymnasium.Env):
    """Its pressure leaks towards 0, and should be 1. An episode has 10 steps, and one of `starts` first pressures."""

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (1,), np.float64)
    action_space = gymnasium.spaces.Box(-2, 2, (1,), np.float64)

    def __init__(self, starts=1000, noise=0.0, hides_start=False):
        self.starts = starts
        self.noise = noise
        self.hides_start = hides_start

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        self.pressure = -4 * (self.np_random_seed % self.starts) / self.starts
        return np.array([0 if self.hides_start else self.pressure], np.float64), {}

    def step(self, action):
        self.steps += 1
        self.pressure = 0.8 * self.pressure + 0.5 * action[0] + self.noise * self.np_random.normal()
        return np.array([self.pressure]), -((self.pressure - 1) ** 2), False, self.steps == 10, {}


class Flaky(Vessel):
    """Crashes in the step `at` of the episode with this `seed`, once for each file in the folder `crashes`."""

    def __init__(self, crashes, seed, at):
        super().__init__()
        self.crashes = Path(crashes)
        self.at = seed, at

    def step(self, action):
        if (self.np_random_seed, self.steps) == self.at and (crash := next(self.crashes.iterdir(), None)):
            crash.unlink()
            raise RuntimeError("the licence server is away")
        return super().step(action)


class PI:
    def __init__(self):
        self.integral = 0.0

    def __call__(self, observation):
        error = 1 - observation[0]
        self.integral += error
        return 0.5 * error + 0.1 * self.integral


integral = 0.0


def global_pi(observation):
    global integral
    error = 1 - observation[0]
    integral += error
    return 0.5 * error + 0.1 * integral
