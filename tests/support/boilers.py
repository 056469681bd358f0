"""A plant with awkward names, in which the observed valve and flow follow the action at once."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box

from gala_mpi import Signal, Signals

ODD = '=T */ "$x$" ??/ <&%s#\n\\'
PERIOD_S = 0.1
STEPS = 30


class Boiler(gymnasium.Env):
    observation_space = Box(-np.inf, np.inf, (3,), np.float64)
    action_space = Box(0, 100, (1,), np.float64)
    signals = Signals(
        [Signal("drum.p", "bar"), Signal(ODD, "°C"), Signal("valve", "%")], [Signal("valve", "%")], PERIOD_S
    )

    def reset(self, *, seed=None, options=None):
        self.pressure, self.valve, self.steps = 70.0, 0.0, 0
        return self.observe(), {}

    def observe(self):
        return np.array([self.pressure, 2 * self.pressure + self.valve, self.valve])

    def step(self, action):
        """Exactly: der(p) = 2 * valve - p."""
        self.valve = float(action[0])
        self.pressure += (2 * self.valve - self.pressure) * -np.expm1(-PERIOD_S)
        self.steps += 1
        return self.observe(), -abs(self.pressure - 80), False, self.steps == STEPS, {}


def proportional(observation):
    return 40 + 9 * (80 - observation[0])
