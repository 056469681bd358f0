"""A plant that needs every stage of a controller: a faint signal on an offset, a ramped valve and whole pumps."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box

from gala_mpi import Signal, Signals

STEPS = 25
PERIOD_S = 0.01
VALVE_START = 20.0
# The actions of each finished episode in this process.
EPISODES = []


class Rig(gymnasium.Env):
    """It takes its actions as they come, so it shows whether the controller has rounded them."""

    observation_space = Box(-np.inf, np.inf, (2,), np.float64)
    action_space = Box(np.zeros(2), np.array([100.0, 5.0]), dtype=np.float64)
    signals = Signals(
        [Signal("pressure", "Pa"), Signal("demand")],
        [Signal("valve", "%", ramp_from=VALVE_START), Signal("pumps", whole=True)],
        PERIOD_S,
    )

    def reset(self, *, seed=None, options=None):
        self.level = 0.0
        self.actions = []
        return self.observe(), {}

    def observe(self):
        return np.array([101325 + 1e-3 * self.level, np.sin(len(self.actions) / 2)])

    def step(self, action):
        self.actions.append(np.array(action))
        demand = np.sin(len(self.actions) / 2)
        self.level = 0.5 * self.level + (action[0] - 50) / 50 + (action[1] - 2.5) / 2 - 2 * demand
        if over := len(self.actions) == STEPS:
            EPISODES.append(np.array(self.actions))
        return self.observe(), -(self.level**2), False, over, {}


class FaintVessel(gymnasium.Env):
    """Its pressure varies by about 1 mPa. No control earns about -17, and the best controller about -2.3."""

    observation_space = Box(-np.inf, np.inf, (1,), np.float64)
    action_space = Box(-2, 2, (1,), np.float64)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.level = self.np_random.uniform(-2, 2)
        self.steps = 0
        return np.array([101325 + 1e-3 * self.level]), {}

    def step(self, action):
        self.level = 0.95 * self.level + action[0] / 2 + self.np_random.uniform(-0.2, 0.2)
        self.steps += 1
        reward = -(self.level**2) - action[0] ** 2 / 2
        return np.array([101325 + 1e-3 * self.level]), reward, False, self.steps == 50, {}


def base(observation):
    """It has no state, and leaves the bounds."""
    return [50 + 60 * observation[1], 2.4 + 2 * observation[1]]


class Doubled(gymnasium.ObservationWrapper):
    def observation(self, observation):
        return 2 * observation


class Halved(gymnasium.ActionWrapper):
    def action(self, action):
        return action / 2


class Shifted(gymnasium.RewardWrapper):
    def reward(self, reward):
        return reward + 1
