"""What a collector gives: a rollout to its learner, and each step to its run. Local."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property

import torch

from gala_mpi.envs.environments import Episode
from gala_mpi.learning.rollout.engine import Array, Engine


class Observer:
    """What a collector reports to its run. These are the answers outside any run."""

    def poll(self) -> None:
        """Call between the steps of long work. It sends heartbeats, and while `collecting` may write a checkpoint."""

    def count(self, steps: int, episodes: list[Episode]) -> None:
        """So many more agent steps of this update are done, and these episodes. Its `Update` has them too."""

    def may_interrupt(self) -> None:
        """Call where `Algorithm.state` would keep the update so far. It raises if the run is to end here."""


@dataclass
class Rollout:
    """T steps of N simulators; tensors are (T, N), and the collector's own: the next rollout overwrites them.

    `evaluate` gives log-probabilities of the actions, values and entropies, with gradients, at the parameters as they
    are: of some rows of all T * N, in their shape, or of all. `log_probs`, `values` and `entropies` are those of all;
    it is called when one of them is first asked for, which raises RuntimeError after the next rollout. `taken` gives
    log-probabilities and values as they were in the rollout. `split` deals out all rows, in an order that is drawn, to
    so many parts of about equal size. `truncated_values` holds the value of the final observation where an episode was
    truncated, 0 elsewhere; `last_values` (N,) that of the observation after the last step. `engine` has made the
    passes, and `arrays` are what its `finish` gave.
    """

    evaluate: Callable[[torch.Tensor | None], tuple[torch.Tensor, torch.Tensor, torch.Tensor]]
    taken: Callable[[], tuple[torch.Tensor, torch.Tensor]]
    split: Callable[[int], Iterator[torch.Tensor]]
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

    def check(self) -> None:
        """Raise RuntimeError if another rollout has been taken since."""
        if not self.is_last():
            raise RuntimeError("another rollout has been taken since: what this one gave is overwritten")

    @cached_property
    def _evaluated(self) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        self.check()
        return self.evaluate(None)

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
