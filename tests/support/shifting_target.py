"""A task whose training can be made to rise, fall or mislead."""

import gymnasium
import numpy as np

import gala_mpi


class Target(gymnasium.Env):
    """The best action is 0.5. After `turn` steps of an instance it seems to be -1, and every step costs a `fine`.

    Episodes of an evaluation always have the true reward.
    """

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))

    def __init__(self, turn=10**9, fine=3):
        self.turn = 10**9 if gala_mpi.current_instance().evaluation else turn
        self.fine = fine
        self.steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), {}

    def step(self, action):
        self.steps += 1
        reward = -abs(action.item() - 0.5) if self.steps <= self.turn else -abs(action.item() + 1) - self.fine
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), reward, False, self.steps % 4 == 0, {}
