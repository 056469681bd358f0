"""A plant whose speed is not observed, and windows as the manual defines them, made without the product's code."""

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict

from gala_mpi import current_instance


class Cart(gymnasium.Env):
    """Shows its place and its step. Episodes take 4 to 7 steps; the even ones terminate."""

    observation_space = Box(-np.inf, np.inf, (2,))
    action_space = Box(10, 50, (1,))

    def __init__(self, fails=False):
        self.fails = fails and not current_instance().restarts

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.place, self.speed = self.np_random.uniform(-1, 1, 2)
        self.steps, self.length = 0, self.np_random.integers(4, 8)
        return self.observe(), {}

    def observe(self):
        return np.float32([self.place, self.steps])

    def step(self, action):
        self.speed += (float(action[0]) - 30) / 20
        self.place += self.speed / 4
        self.steps += 1
        if self.fails and self.steps == 3:
            raise FloatingPointError("diverged")
        over = self.steps == self.length
        return self.observe(), -(self.place**2), over and self.steps % 2 == 0, over and self.steps % 2 == 1, {}


class NamedCart(Cart):
    def __init__(self, keys=("place", "step")):
        super().__init__()
        self.observation_space = Dict([(key, Box(-np.inf, np.inf, (1,))) for key in keys])

    def observe(self):
        return {"place": np.float32([self.place]), "step": np.float32([self.steps])}


def spring(observation):
    return 30 - 5 * observation[0]


def window(observations, actions, changes, past_actions, width=1):
    """Of an episode's observations so far, and of the scaled actions between them."""
    seen = np.float32(observations)
    parts = [seen[-1]]
    parts += [seen[-age] - seen[-age - 1] if age < len(seen) else 0 * seen[0] for age in range(1, changes + 1)]
    parts += [actions[-age] if age < len(seen) else np.zeros(width) for age in range(1, past_actions + 1)]
    return np.concatenate(parts)


def check_windows(rows, changes, past_actions, size=2, scale=lambda action: (action - 30) / 20):
    """Assert that a Cart's transitions have the right windows. Returns the number of episodes."""
    episodes = 0
    for row in rows[np.lexsort((rows["step"], rows["trajectory"]))]:
        if row["observation"][1] == 0:
            episodes += 1
            seen, taken = [row["observation"][:size]], []
        np.testing.assert_allclose(row["observation"], window(seen, taken, changes, past_actions), atol=1e-6)
        seen.append(row["next_observation"][:size])
        taken.append(scale(row["action"]))
        assert seen[-1][1] == len(taken)
        np.testing.assert_allclose(row["next_observation"], window(seen, taken, changes, past_actions), atol=1e-6)
    return episodes
