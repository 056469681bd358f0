"""A task whose return rises and then falls, whatever the policy does."""

import gymnasium
import numpy as np


class Hill(gymnasium.Env):
    """Rewards are highest at a simulator's step `peak`. An episode has 8 steps: too few for an ordinary best."""

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def __init__(self, peak=56, effort=0):
        self.peak = peak
        self.effort = effort
        self.steps = 0

    def reset(self, *, seed=None, options=None):
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.steps += 1
        reward = -abs(self.steps - self.peak) - self.effort * abs(action.item())
        return np.zeros(1, np.float32), reward, False, self.steps % 8 == 0, {}
