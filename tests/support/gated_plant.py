"""A plant that takes a password, and warns in several ways if it is told to."""

import logging
import time
import warnings

import gymnasium
import numpy as np


class Gated(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-9, 9, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def __init__(self, token="", leak=0.5, step_s=0.0, noisy=False, comm=None):
        self.token, self.leak, self.step_s, self.noisy = token, leak, step_s, noisy
        self.place = f"rank {comm.rank} of the plant" if comm else "the plant"
        if noisy:
            warnings.warn(f"{self.place} has logged in with {token}", stacklevel=1)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.level, self.steps = self.np_random.uniform(-2, 2), 0
        return np.float32([self.level]), {}

    def step(self, action):
        time.sleep(self.step_s)
        self.level, self.steps = self.leak * self.level + 0.5 * float(action[0]), self.steps + 1
        if self.noisy:
            logging.getLogger("plant").warning("the level is %.9f", self.level)
        return np.float32([self.level]), -(self.level**2), False, self.steps == 2, {}

    def close(self):
        if self.noisy:
            warnings.warn(f"{self.place} has logged out of {self.token}", stacklevel=1)
