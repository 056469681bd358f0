"""Small environments for the tests of masks and of loaded policies."""

import gymnasium
import numpy as np
from gymnasium import spaces


class Strict(gymnasium.Env):
    """Allows two random choices in each component, and raises on any other. The last mask allows nothing."""

    def __init__(self, source="info", choices=(5,), image=False, stuck=False):
        self.source, self.choices, self.stuck = source, choices, stuck
        self.action_space = spaces.MultiDiscrete(choices) if len(choices) > 1 else spaces.Discrete(choices[0], start=3)
        self.observation_space = self.seen = (
            spaces.Box(0, 255, (2, 6, 6), np.uint8) if image else spaces.Box(5, 9, (3,))
        )
        if source == "key":
            self.observation_space = spaces.Dict(seen=self.seen, action_mask=spaces.MultiBinary(sum(choices)))
        if source == "method":
            self.action_masks = lambda: np.concatenate(self.masks).astype(bool).tolist()

    def show(self):
        allowed = 0 if self.steps == 5 or self.stuck else 2
        self.masks = tuple((self.np_random.permutation(n) < allowed).astype(np.int8) for n in self.choices)
        seen = self.np_random.uniform(self.seen.low, self.seen.high).astype(self.seen.dtype)
        if self.source == "key":
            seen = {"seen": seen, "action_mask": np.concatenate(self.masks)}
        return seen, {"action_mask": self.masks} if self.source == "info" else {}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.show()

    def step(self, action):
        chosen = np.ravel(action - self.action_space.start)
        assert all(mask[one] for mask, one in zip(self.masks, chosen, strict=True)), "forbidden action"
        self.steps += 1
        seen, info = self.show()
        best = chosen[0] == self.choices[0] - 1
        return seen, float(chosen.sum()), False, self.steps == 5, info | {"is_success": best, "=steps": self.steps}


def team(render_mode=None):
    """Two agents that each play a Strict. The second leaves after three steps."""
    from pettingzoo import ParallelEnv

    class Team(ParallelEnv):
        metadata, possible_agents = {"render_fps": 5}, ("a", "b")

        def __init__(self):
            self.envs = {agent: Strict() for agent in self.possible_agents}

        def observation_space(self, agent):
            return self.envs[agent].observation_space

        def action_space(self, agent):
            return self.envs[agent].action_space

        def reset(self, seed=None, options=None):
            self.agents = list(self.possible_agents)
            found = {agent: env.reset(seed=seed) for agent, env in self.envs.items()}
            self.envs["b"].steps = 2
            return tuple({agent: one[part] for agent, one in found.items()} for part in range(2))

        def step(self, actions):
            found = {agent: self.envs[agent].step(action) for agent, action in actions.items()}
            self.agents = [agent for agent, one in found.items() if not one[3]]
            return tuple({agent: one[part] for agent, one in found.items()} for part in range(5))

        def render(self):
            return np.full((8, 8, 3), 99, np.uint8) if render_mode else None

    return Team()
