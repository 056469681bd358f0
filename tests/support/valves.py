"""Environments with continuous actions, whose transitions can be told from what they show."""

import time
from pathlib import Path

import gymnasium
import numpy as np
import torch
from fragile import Fragile, Shifts
from gymnasium.spaces import Box, Dict, Discrete, Tuple

from gala_mpi import current_instance


class Valve(gymnasium.Env):
    """Shows its step and last action, which it also earns. Episodes of 3 steps are truncated and terminated in turn.

    Instance 0 does not step until the file `gate` exists, or, if it `holds` "reset", does not begin a second episode.
    """

    def __init__(self, gate=None, reverse=False, top=100, holds="step"):
        parts = [("step", Discrete(4)), ("last", Tuple([Box(0, 100, (1,))]))]
        self.observation_space, self.action_space = Dict(parts[:: -1 if reverse else 1]), Box(0, top, (1,))
        self.gate, self.episodes = gate if current_instance().index == 0 else None, 0
        self.holds = holds

    def wait(self, call):
        while call == self.holds and self.gate and not Path(self.gate).exists():
            time.sleep(0.01)

    def reset(self, *, seed=None, options=None):
        if self.episodes:
            self.wait("reset")
        self.steps, self.episodes = 0, self.episodes + 1
        return {"step": 0, "last": (np.zeros(1, "f"),)}, {}

    def step(self, action):
        self.wait("step")
        self.steps, taken, action[:] = self.steps + 1, action.copy(), -1
        flags = [self.steps == 3 and self.episodes % 2 == kind for kind in range(2)]
        return {"step": self.steps, "last": (taken,)}, float(taken[0]), *flags, {}


class Leaky(Fragile):
    action_space = Box(-1, 1, (1,))


class Crew(Shifts):
    def action_space(self, agent):
        return Box(-1, 1, (1,))

    def step(self, actions):
        return super().step({agent: agent for agent in actions})


def network(space):
    return torch.nn.Sequential(torch.nn.LazyLinear(8), torch.nn.Tanh())
