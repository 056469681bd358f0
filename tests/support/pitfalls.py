"""Ordinary environments that are easy to train or evaluate wrongly."""

import os
import random
import sys

import gymnasium
import numpy as np
from gymnasium import spaces, wrappers


class Probe(gymnasium.Env):
    """Rewards its action. Only one may be open in a process, if `exclusive`."""

    metadata = {"render_modes": ["rgb_array"]}  # noqa: RUF012
    observation_space = spaces.Box(0, 1, (1,))
    open = made = 0

    def __init__(self, low=16, high=28, exclusive=False, render_mode=None):
        assert not (exclusive and Probe.open), "the engine is in use"
        self.action_space, self.exclusive = spaces.Box(low, high, (1,)), exclusive
        Probe.open, Probe.made = Probe.open + exclusive, Probe.made + 1

    def look(self):
        return np.zeros(1, np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.look(), {}

    def step(self, action):
        return self.look(), float(action[0]), True, False, {}

    def render(self):
        return np.full((8, 8, 3), 0 if os.environ.get("SDL_VIDEODRIVER") == "dummy" else 200, np.uint8)

    def close(self):
        Probe.open -= self.exclusive


class Sensors(Probe):
    """Its nested keys come in the order of `keys`; by default in the reverse one on rank 1."""

    def __init__(self, keys=None, **options):
        super().__init__(**options)
        second = "1" in (os.environ.get("PMI_RANK"), os.environ.get("OMPI_COMM_WORLD_RANK"))
        self.keys = keys or ("ab" if second else "ba")
        self.observation_space = spaces.Tuple([spaces.Dict([(key, spaces.Box(0, 9, (1,))) for key in self.keys])])

    def look(self):
        return ({key: np.float32([1 + "abc".index(key)]) for key in self.keys},)


def disagreeing(mark):
    """The first instance, in whichever process, has another order than the rest."""
    try:
        os.close(os.open(mark, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return Sensors("ab")
    return Sensors("ba")


class Dice(Probe):
    observation_space = spaces.Box(0, 1, (4,), np.float64)

    def __init__(self):
        super().__init__()
        self.built = random.random()

    def look(self):
        third = float(sys.modules["torch"].rand(())) if "torch" in sys.modules else random.random()
        return np.array([self.built, random.random(), np.random.rand(), third])  # noqa: NPY002


def thunk(**options):
    return lambda: Probe(**options)


def normalising():
    return wrappers.TimeLimit(wrappers.NormalizeReward(Probe()), 5)


def unchanged(env):
    return gymnasium.Wrapper(env)


also_unchanged = unchanged
