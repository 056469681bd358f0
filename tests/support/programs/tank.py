"""A trivial control task whose short episodes all end by truncation."""

import gymnasium
import numpy as np


class Tank(gymnasium.Env):
    """The observation is a level and its set point; the action moves the level."""

    observation_space = gymnasium.spaces.Box(-2, 2, (2,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.state = self.np_random.uniform(-1, 1, 2).astype(np.float32)
        return self.state.copy(), {}

    def step(self, action):
        self.state[0] = np.clip(self.state[0] + 0.1 * action[0], -2, 2)
        return self.state.copy(), -float(abs(self.state[0] - self.state[1])), False, False, {}


gymnasium.register("Tank-v0", Tank, max_episode_steps=40)
