"""Plants that pay the action which reaches them, so that a reward shows a delay, a gain or a condition."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box
from pettingzoo import ParallelEnv

STEPS = 6


class Gauge(gymnasium.Env):
    """Shows its step, and `swing` times that plus a half. It pays the action plus `bonus`."""

    def __init__(self, bonus=0.0, limit=100.0, swing=1.0):
        self.observation_space = Box(-np.inf, np.inf, (2,), np.float64)
        self.action_space = Box(-limit, limit, (1,), np.float64)
        self.bonus = bonus
        self.swing = swing

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.observe(), {}

    def observe(self):
        return np.array([self.steps, self.swing * (self.steps + 0.5)])

    def step(self, action):
        self.steps += 1
        return self.observe(), action[0] + self.bonus, False, self.steps == STEPS, {}


class Pair(ParallelEnv):
    """A gauge for each of two agents."""

    metadata = {}  # noqa: RUF012
    possible_agents = ("a", "b")

    def __init__(self, **keywords):
        self.gauges = {name: Gauge(**keywords) for name in self.possible_agents}

    def observation_space(self, agent):
        return self.gauges[agent].observation_space

    def action_space(self, agent):
        return self.gauges[agent].action_space

    def reset(self, seed=None, options=None):
        self.agents = list(self.possible_agents)
        return self.by_part({name: gauge.reset(seed=seed) for name, gauge in self.gauges.items()})

    def step(self, actions):
        found = self.by_part({name: self.gauges[name].step(action) for name, action in actions.items()})
        if found[3]["a"]:
            self.agents = []
        return found

    def by_part(self, results):
        return tuple(dict(zip(results, part, strict=True)) for part in zip(*results.values(), strict=True))


def follower(observation):
    return observation[1]


def opposer(observation):
    return -observation[1]


class Switch(gymnasium.Env):
    """Has only spaces, of whole numbers."""

    observation_space = Box(0, 9, (1,), np.int64)
    action_space = gymnasium.spaces.Discrete(2)
