"""A policy that plays and does not learn: it remembers each game, and has noise of its own. Local."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gala_mpi.learning.policies.networks import Policy

# Noise is drawn for so many games, however few are played: the first ones are the same then.
GAMES = 8


class Player:
    """Plays up to GAMES games side by side, by the likeliest actions if `greedy`, else by sampled ones.

    The same `seed` gives the same noise. `first` is the place of the first game among the GAMES that share the seed.
    Each game has a row for each of its `agents`.
    """

    def __init__(self, policy: Policy, games: int, seed: int, *, greedy: bool, first: int = 0, agents: int = 1) -> None:
        first = first * agents
        games = games * agents
        self._drawn = GAMES * agents
        self._policy = policy
        self._games = slice(first, first + games)
        self._greedy = greedy
        distribution = policy.distribution
        self._generator = torch.Generator().manual_seed(seed)
        self._noise = torch.zeros(max(self._drawn, first + games), distribution.noise, dtype=torch.float32)
        self._state = torch.zeros(games, policy.state_size, dtype=torch.float32)

    @torch.no_grad()
    def act(self, observations: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Rows (N, k) of actions for what the games show, (N, ...)."""
        outputs, _, self._state = self._policy.step(torch.from_numpy(observations), self._state)
        distribution = self._policy.distribution
        if self._greedy:
            return distribution.mode(outputs).numpy()
        distribution.draw(self._noise[: self._drawn], self._generator)
        rows = torch.empty_like(distribution.mode(outputs))
        distribution.choose(outputs, self._noise[self._games], rows)
        return rows.numpy()

    def forget(self, games: npt.NDArray[np.bool_]) -> None:
        """Forget those `games` (N,) that begin anew."""
        self._state[torch.from_numpy(games)] = 0
