"""Plants whose sensor or reward has rare, huge values."""

import gymnasium
import numpy as np


class Spiky(gymnasium.Env):
    """The best action is half of the second sensor. It earns 0 in an episode of 40 steps, and no control about -3.3.

    After each reset that sensor shows `spike`, and the reward loses `cost`; both shrink by `decay` in each step.
    With `at`, that happens only once, at this step of the instance.
    """

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (2,), np.float64)
    action_space = gymnasium.spaces.Box(-1, 1, (1,), np.float32)

    def __init__(self, spike=0.0, cost=0.0, decay=0.0, at=None):
        self.spike, self.cost, self.decay, self.at = spike, cost, decay, at
        self.total = 0

    def reset(self, seed=None, options=None):
        super().reset(seed=seed)
        self.age, self.state = 0, np.zeros(2)
        return self.state, {}

    def step(self, action):
        reward = -((float(action[0]) - self.state[1] / 2) ** 2)
        share = self.decay**self.age if self.at is None else float(self.total == self.at)
        self.age += 1
        self.total += 1
        self.state = self.np_random.uniform(-1, 1, 2)
        shown = self.state + np.array([0, self.spike * share])
        return shown, reward - self.cost * share, False, self.age == 40, {}


def error(policy):
    """The mean squared distance from the best action, as a share of that of no control."""
    shown = np.random.default_rng(0).uniform(-1, 1, (200, 2))
    return float(np.mean((policy.predict(shown)[0][:, 0] - shown[:, 1] / 2) ** 2) / np.mean((shown[:, 1] / 2) ** 2))
