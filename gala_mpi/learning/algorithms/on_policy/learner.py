"""What the learners of actor-critics share: the optimiser, its schedules, and the metrics."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch

from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.algorithms.base import Controls
from gala_mpi.learning.algorithms.descent import Descent
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS
from gala_mpi.learning.algorithms.schedule import decayed
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.engine import Array, Scalar, Terms
from gala_mpi.learning.rollout.rollout import Rollout
from gala_mpi.settings import LearnerConfig
from gala_mpi.stopwatch import Stopwatch

UNKNOWN = torch.tensor(math.nan)


@dataclass(frozen=True)
class Losses:
    """Terms of the loss and what goes with them, each a scalar; NaN is what was not measured."""

    policy_loss: Scalar
    value_loss: Scalar
    entropy: Scalar
    grad_norm: Scalar
    update_norm: Scalar = UNKNOWN
    explained_variance: Scalar = UNKNOWN
    policy_divergence: Scalar = UNKNOWN
    clip_fraction: Scalar = UNKNOWN
    dead_units: Scalar = UNKNOWN


def _variance(values: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """Variance over the valid rows; 0 where there is none."""
    weight = valid / valid.sum().clamp(min=1)
    return (weight * (values - (weight * values).sum()).square()).sum()


def explained_variance(values: torch.Tensor, returns: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """The share of the returns' variance that values explain, over the valid rows."""
    return 1 - _variance(returns - values, valid) / _variance(returns, valid).clamp(min=1e-12)


@dataclass(eq=False)
class Learner(ABC):
    """Turns rollouts into optimiser steps. The arguments are those of a `Context`, and `graphs` that of `Descent`."""

    flat: FlatParameters
    config: LearnerConfig
    rate: Callable[[], float]
    controls: Controls = field(default_factory=Controls)
    stopwatch: Stopwatch = field(default_factory=Stopwatch)
    graphs: bool | None = None
    several = False
    """Whether it goes over a rollout more than once, or in parts."""

    def __post_init__(self) -> None:
        self._lap = self.stopwatch.lap
        self.optimiser = OPTIMISERS[self.config.optimiser](self.flat.data, self.flat.grad, self.config)
        self._descent = Descent(self.optimiser, self.config.max_grad_norm, self.graphs)
        self.updates = 0
        """The age of the optimiser's state in updates, which the warm-up goes by."""

    def forget(self) -> None:
        """Reset the optimiser's state, and begin the warm-up anew, as after parameters that were not finite."""
        self.optimiser.reset()
        self.updates = 0

    def state(self) -> dict[str, Array]:
        """What checkpoints hold of the algorithm beside the optimiser's state: nothing here."""
        return {}

    def restore(self, state: Mapping[str, Array]) -> None:  # noqa: B027
        """Take over what `state` gave."""

    def resume(self, collector: Collector, state: Mapping[str, Array], *, reset: bool) -> None:
        """Take over the transitions that this rank's checkpoint holds. `reset`: their episodes do not continue."""
        collector.resume(state, drifting=False, reset=reset)

    def collect(self, collector: Collector, progress: float, *, measure: bool) -> Rollout:
        """The rollout for the next `update`."""
        return collector.collect()

    @abstractmethod
    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """Learn from `rollout`; `progress` in [0, 1] is how much of the budget is spent.

        Only with `measure` are the norm of the parameters' change, which costs a copy of them, the explained variance
        and the dead units computed; else they are NaN.
        """

    def _rate_at(self, progress: float) -> float:
        config = self.config
        rate = self.rate()
        warming_up = self.updates < config.learning_rate_warmup
        if warming_up and config.warmup_from_zero:
            # A rate of exactly zero would waste the first rollout.
            rate *= (self.updates + 1) / config.learning_rate_warmup
        elif warming_up and rate > config.learning_rate:
            rate = config.learning_rate + (rate - config.learning_rate) * self.updates / config.learning_rate_warmup
        return decayed(rate, config.learning_rate_decay, progress)

    def _step(self, learning_rate: float, measure: bool) -> Terms:
        return self._descent.step(learning_rate, measure)
