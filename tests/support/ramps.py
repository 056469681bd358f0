"""An environment that pays its action, and controllers whose returns under each disturbance are known."""

import gymnasium
import numpy as np


class Ramp(gymnasium.Env):
    """Shows the step's number twice: as it is, and with a fraction that the seed draws."""

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (2,), np.float64)
    open_instances = 0

    def __init__(self, low=-10.0, high=10.0, ends_after=None, bursts_above=np.inf):
        self.action_space = gymnasium.spaces.Box(low, high, (1,), np.float64)
        self.ends_after = ends_after
        self.bursts_above = bursts_above
        Ramp.open_instances += 1

    def close(self):
        Ramp.open_instances -= 1

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps, self.fraction = 0, self.np_random.uniform()
        return np.array([0, self.fraction]), {}

    def step(self, action):
        if action[0] > self.bursts_above:
            self.bursts_above = -np.inf
            raise OverflowError("the pipe has burst")
        self.steps += 1
        return np.array([self.steps, self.steps + self.fraction]), action[0], self.steps == self.ends_after, False, {}


gymnasium.register("Ramp-v0", Ramp, max_episode_steps=5)


def rising(observation):
    return 2 * observation[0] + 1


def doubting(observation):
    """Earns 0, unless the two sensors disagree by more than their fraction."""
    return -abs(np.floor(observation[1]) - observation[0])
