"""A rollout, as a collector gives it to an algorithm."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import torch

from gala_mpi.envs.environments import Episode
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.rollout.engine import Engine


@dataclass
class Rollout:
    """T steps of N simulators. The tensors are (T, N), and the collector's own, so the next rollout overwrites them.

    `evaluate` gives the `log_probs` of the actions, the `values` and the `entropies`, with gradients, at the present
    parameters. It is called when one of them is first asked for, which raises RuntimeError after the next rollout.
    `truncated_values` holds the value of the final observation where an episode was truncated, and 0 elsewhere.
    `last_values` (N,) are those of the observations after the last step. `engine` has made the passes, and `arrays`
    are what its `finish` gave.
    """

    evaluate: Callable[[], tuple[torch.Tensor, torch.Tensor, torch.Tensor]]
    is_last: Callable[[], bool]
    rewards: torch.Tensor
    terminated: torch.Tensor
    truncated: torch.Tensor
    valid: torch.Tensor
    truncated_values: torch.Tensor
    last_values: torch.Tensor
    episodes: list[Episode]
    engine: Engine
    arrays: tuple[Array, ...] = ()

    @cached_property
    def _evaluated(self) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        if not self.is_last():
            raise RuntimeError("another rollout has been taken since: what this one gave is overwritten")
        return self.evaluate()

    @cached_property
    def log_probs(self) -> torch.Tensor:
        """Log-probabilities of the actions."""
        return self._evaluated[0]

    @cached_property
    def values(self) -> torch.Tensor:
        """Values of the observations."""
        return self._evaluated[1]

    @cached_property
    def entropies(self) -> torch.Tensor:
        """Entropies of the policy."""
        return self._evaluated[2]
