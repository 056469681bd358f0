"""Environments with episodes of unequal length, which note each reset and step in a file; and controllers for them."""

from pathlib import Path

import gymnasium
import numpy as np
from gymnasium import spaces
from pettingzoo import ParallelEnv

ODD_KEY = "a;=1+1 $x^$"


def note(ledger, word):
    if ledger:
        with Path(ledger).open("a") as file:
            file.write(f"{word}\n")


class Tank(gymnasium.Env):
    """Shows the steps taken so far, and pays the sum of its valves times a price that the seed sets."""

    observation_space = spaces.Dict({ODD_KEY: spaces.Box(0, 9, (1,)), "price": spaces.Box(1, 5, (1,))})

    def __init__(self, ledger=None, valves=1, low=0):
        self.ledger, self.action_space = ledger, spaces.Box(low, 100, (valves,))

    def seen(self):
        return {ODD_KEY: np.float32([self.steps]), "price": np.float32([self.price])}

    def reset(self, *, seed=None, options=None):
        note(self.ledger, "reset")
        self.steps, self.length, self.price = 0, 3 + seed % 7, 1 + seed % 5
        return self.seen(), {}

    def step(self, action):
        note(self.ledger, "step")
        self.steps += 1
        return self.seen(), self.price * float(action.sum()), self.steps == self.length, False, {}


class Stubborn(Tank):
    """Counts its own seeds."""

    resets = 0

    def reset(self, *, seed=None, options=None):
        self.resets += 1
        return super().reset(seed=self.resets)


class Leaky(Tank):
    """The first one that is made fails in its third step."""

    def step(self, action):
        if self.steps == 2 and not Path("leaked").exists():
            Path("leaked").touch()
            raise RuntimeError("a leak")
        return super().step(action)


class Pair(ParallelEnv):
    """Two tanks, of which the second leaves after two steps."""

    possible_agents = ("first", "second")

    def __init__(self, ledger=None):
        self.tank = Tank(ledger)

    def observation_space(self, agent):
        return self.tank.observation_space

    def action_space(self, agent):
        return self.tank.action_space

    def reset(self, seed=None, options=None):
        self.agents = list(self.possible_agents)
        return dict.fromkeys(self.agents, self.tank.reset(seed=seed)[0]), {}

    def step(self, actions):
        seen, _, over, _, _ = self.tank.step(actions["first"])
        ended = {agent: over or (agent == "second" and self.tank.steps == 2) for agent in actions}
        self.agents = [agent for agent in actions if not ended[agent]]
        return dict.fromkeys(actions, seen), {agent: float(one[0]) for agent, one in actions.items()}, ended, {}, {}


class Counter:
    """Opens the valve by one more in each step of an episode."""

    calls = 0

    def __call__(self, _):
        self.calls += 1
        return self.calls


def balance(observation):
    """For CartPole: push towards where the pole falls."""
    return observation[2] + 0.5 * observation[3] > 0


def fails_at_price_one(observation):
    return 1 / int(observation["price"][0] - 1)
