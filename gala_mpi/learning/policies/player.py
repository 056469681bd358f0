"""A policy that plays and does not learn: it remembers each episode, and has noise of its own."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gala_mpi.control.controllers import BLOCK_SIZE
from gala_mpi.learning.policies.networks import Policy


class Player:
    """Runs a trained policy in up to BLOCK_SIZE episodes side by side, with a recurrent state and noise of its own.

    Args:
        policy: The policy, which does not learn.
        episodes: The number of episodes.
        seed: The same seed gives the same noise.
        greedy: Whether to take the likeliest actions, in place of sampled ones.
        first: The place of the first episode in the block that shares the seed.
        agents: The rows of each episode.
    """

    def __init__(
        self, policy: Policy, episodes: int, seed: int, *, greedy: bool, first: int = 0, agents: int = 1
    ) -> None:
        self._policy = policy
        self._greedy = greedy
        self._rows = slice(first * agents, (first + episodes) * agents)
        self._drawn_rows = BLOCK_SIZE * agents
        self._generator = torch.Generator().manual_seed(seed)
        noise_rows = max(self._drawn_rows, self._rows.stop)
        self._noise = torch.zeros(noise_rows, policy.distribution.noise, dtype=torch.float32)
        self._state = torch.zeros(episodes * agents, policy.state_size, dtype=torch.float32)

    @torch.no_grad()
    def act(self, observations: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return actions (N, k) for the episodes' observations (N, ...)."""
        outputs, _, self._state = self._policy.step(torch.from_numpy(observations), self._state)
        distribution = self._policy.distribution
        if self._greedy:
            return distribution.mode(outputs).numpy()
        distribution.draw(self._noise[: self._drawn_rows], self._generator)
        rows = torch.empty_like(distribution.mode(outputs))
        distribution.choose(outputs, self._noise[self._rows], rows)
        return rows.numpy()

    def forget(self, ended: npt.NDArray[np.bool_]) -> None:
        """Clear the recurrent state of the rows (N,) whose episodes have `ended`."""
        self._state[torch.from_numpy(ended)] = 0
