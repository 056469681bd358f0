"""The part of an off-policy algorithm that is its own: networks, losses and optimisers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping

import numpy as np
import torch

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.base import Context, Inherited, Prediction
from gala_mpi.learning.algorithms.off_policy.heuristics import batch_rows
from gala_mpi.learning.algorithms.off_policy.replay import Batch, Replay
from gala_mpi.learning.algorithms.off_policy.scales import Scales
from gala_mpi.learning.algorithms.optimisers import Optimiser


class OffPolicyLearner(ABC):
    """Learns from a `replay` that `OffPolicyAlgorithm` fills, whenever that asks for a gradient step. Local.

    A gradient step is `differentiate`, then the average over ranks under all-reduce, and then `descend`.
    """

    optimisers: Mapping[str, Optimiser]
    """The constructor makes them. Checkpoints hold their state under these names."""
    engine = "autograd"
    """What computes the gradients, for --profile."""
    inherited: Inherited | None = None
    """Set before the first `reset`, if its spec has `inherited_transitions`."""
    prediction: Prediction | None = None
    """The latest test of its model of the plant, if it has one."""

    def __init__(self, context: Context, replay: Replay, scales: Scales) -> None:
        self.context = context
        self.replay = replay
        self.scales = scales
        self.batch_rows = batch_rows(context.config, context.ranks)
        """This rank's share of --replay-batch."""
        self.generator = np.random.default_rng(0)
        """The source of all its random numbers. The algorithm seeds it at the start."""
        self.steps = 0
        """The gradient steps that are complete in this start of the run."""
        self.metrics: dict[str, float] = {}
        """The latest values, which each update reports."""

    @abstractmethod
    def follow_schedules(self, progress: float, transitions: float) -> None:
        """Before each update, set what depends on the share of the budget or on the job's number of `transitions`."""

    @abstractmethod
    def differentiate(self) -> None:
        """Write the gradient of a batch into the model's flat gradient. The replay is not empty."""

    @abstractmethod
    def descend(self) -> None:
        """Step the optimisers with the flat gradient, and move what follows them, such as target networks."""

    @torch.no_grad()
    def act(self, observations: Array) -> Array:
        """Choose actions (N, k) for normalised observations (N, ...). By default the actor's Gaussian draws them."""
        actor = self.context.model.actor
        shape = len(observations), actor.distribution.noise
        noise = torch.from_numpy(self.generator.standard_normal(shape, np.float32))
        actions = torch.empty_like(noise)
        outputs, _ = actor(torch.from_numpy(observations))
        actor.distribution.choose(outputs, noise, actions)
        return actions.numpy()

    def batch_at(self, places: Array, return_steps: Array | int, gamma: float) -> Batch:
        """Return the transitions at `places` of `Replay.draw`, scaled for the networks, with n-step returns."""
        lengths = np.broadcast_to(return_steps, places.shape)
        return self.scales.batch(self.replay.returns(places, lengths, gamma, self.scales.outliers), gamma)

    def reset(self) -> None:  # noqa: B027
        """Rebuild what follows the parameters, such as target networks: at the start, and after they were replaced."""

    def state(self) -> dict[str, Array]:
        """Return what checkpoints hold beside the parameters and the optimisers."""
        return {}

    def restore(self, state: Mapping[str, Array]) -> None:  # noqa: B027
        """Take that over, after a `reset`. The checkpoint may lack any of it."""
