"""A policy that plays and does not learn: it remembers each episode, and has noise of its own. Local."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gala_mpi.learning.policies.networks import Policy

# Noise is drawn for so many episodes, however few are played: the first ones are the same then.
BLOCK_SIZE = 8


class Player:
    """Plays up to BLOCK_SIZE episodes side by side, by the likeliest actions if `greedy`, else by sampled ones.

    The same `seed` gives the same noise. `first` is the place of the first episode in the block that shares the seed.
    Each episode has a row for each of its `agents`.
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
        """Rows (N, k) of actions for what the episodes show, (N, ...)."""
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
