"""Environments whose true numbers are known, and easy to get wrong."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete
from pettingzoo import ParallelEnv


class Lottery(gymnasium.Env):
    """A `share` of episodes ends after 2 steps with +1 and the info `won`, or crashes. The others cost 1."""

    observation_space = action_space = Discrete(2)

    def __init__(self, share=0.7, long=100, crashes=False):
        self.share, self.long, self.crashes = share, long, crashes

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.lucky = self.np_random.random() < self.share
        self.left = 2 if self.lucky else self.long
        return 0, {}

    def step(self, action):
        self.left -= 1
        if self.lucky and not self.left:
            assert not self.crashes
            return 0, 1.0, True, False, {"is_success": True, "won": 3.0}
        return 0, 0.0 if self.lucky else -1 / self.long, False, not self.left, {}


class Follow(gymnasium.Env):
    """The second input is a constant `load`. Costs are in `unit`."""

    observation_space, action_space = Box(-2, 2, (2,)), Box(-1, 1, (1,))

    def __init__(self, unit=1.0, load=0.0, sign=1.0):
        self.unit, self.load, self.sign = unit, load, sign

    def show(self):
        self.signal = self.np_random.uniform(-1, 1)
        return np.float32([self.signal, self.load])

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.show(), {}

    def step(self, action):
        cost = self.unit * float(action[0] - self.sign * self.signal) ** 2
        return self.show(), -cost, True, False, {}


class Bare(gymnasium.Env):
    """Two steps earn 2. No keywords, no info, and `both` flags at the end."""

    observation_space = action_space = Discrete(2)

    def __init__(self, both=False):
        self.both = both

    def reset(self):
        self.steps = 0
        return 0, None

    def step(self, action):
        self.steps += 1
        return 0, 1.0, self.both and self.steps == 2, self.steps == 2, None


class SeedOnly(Bare):
    def reset(self, seed=None):
        return super().reset()


class Demanding(Bare):
    def reset(self, seed, options):
        return super().reset()


class Forwarding(SeedOnly):
    def reset(self, **given):
        return super().reset(**given)


class Holder(SeedOnly):
    """All instances hold one environment, or one backend of another kind."""

    backend = type("Backend", (), {"reset": print})()

    def __init__(self, shares_env=False):
        super().__init__()
        self._env = ONE if shares_env else self.backend


class BareWrapper(gymnasium.Wrapper):
    def reset(self, seed=None):
        return self.env.reset(seed=seed)


def limited():
    return gymnasium.wrappers.TimeLimit(SeedOnly(), 40_000)


ONE = SeedOnly()
OldGym = type("Env", (), {"__module__": "gym.core"})
gymnasium.register("SeedOnly-v0", SeedOnly, max_episode_steps=50_000)


def the_same():
    return gymnasium.Wrapper(ONE)


class Pair(ParallelEnv):
    """Four steps, in which each action earns 1. After the first, "a" is `paid` 10 later, `respawns`, or `lingers`."""

    possible_agents = ("a", "b")

    def __init__(self, fate):
        self.fate = fate

    def observation_space(self, agent):
        return Discrete(5)

    action_space = observation_space

    def reset(self):
        self.agents, self.steps = ["a", "b"], 0
        return {"a": 0, "b": 0}, None

    def step(self, actions):
        self.steps += 1
        rewards, over = dict.fromkeys(actions, 1.0), self.steps == 4
        if self.fate == "paid":
            self.agents, rewards = ["b"], {"a": 10.0 * over} | rewards
        if self.fate == "lingers":
            assert self.steps == 1 or "a" not in actions
            rewards["a"] = 1.0
        self.agents = [] if over else self.agents
        ended = {"a": over or self.steps == 1 or self.fate == "lingers", "b": over}
        return dict.fromkeys("ab", self.steps), rewards, ended, {}, None
