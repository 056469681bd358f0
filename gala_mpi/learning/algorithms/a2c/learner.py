"""The learner: one advantage actor-critic step on a rollout (Mnih et al. 2016, synchronous form)."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch

from gala_mpi.learning.algorithms.a2c.losses import actor_critic_loss
from gala_mpi.learning.algorithms.descent import norms
from gala_mpi.learning.algorithms.on_policy.learner import Learner, Losses, explained_variance
from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.algorithms.schedule import scheduled
from gala_mpi.learning.pixels.gradient_centring import Centring
from gala_mpi.learning.rollout.cuda_graph import CudaGraph
from gala_mpi.learning.rollout.engine import UNCLIPPED, Minibatch, Terms
from gala_mpi.learning.rollout.rollout import Rollout

TERMS = ("policy_loss", "value_loss", "entropy")


@dataclass(eq=False)
class A2CLearner(Learner):
    """With graphs, the gradient is one too. All rollouts must then be of one collector, else ValueError.

    Everything but the norm of a centred step is then measured each time, and overwritten by the next update.
    """

    centring: Centring | None = None
    _rollout: Rollout | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        # It is a tensor, so that a CUDA graph sees it change.
        self._entropy_weight = torch.zeros((), device=self.flat.data.device)

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """One step on `rollout`."""
        config = self.config
        self._entropy_weight.fill_(scheduled(config.entropy_weight, config.entropy_weight_final, progress))
        learning_rate = self._rate_at(progress)
        terms = self._replayed(rollout) if self._descent.graphs else self._gradient(rollout, measure, self._lap)
        self._lap("backward")
        if self.centring is None:
            self.controls.average_gradient()
            stepped = self._step(learning_rate, measure)
        else:
            self.centring.observe(rollout.engine.layer_inputs)
            self.controls.average_gradient()
            stepped = self._centred_step(self.centring, learning_rate, measure)
        self._lap("optimiser")
        self.updates += 1
        return Losses(**terms, **stepped)

    def _gradient(self, rollout: Rollout, measure: bool, lap: Callable[[str], None]) -> Terms:
        """Compute the flat gradient; the terms of Losses that are known with it."""
        config = self.config
        measured: Terms = {}

        def note(values: torch.Tensor, returns: torch.Tensor) -> None:
            if measure:
                measured["explained_variance"] = explained_variance(values.detach(), returns, rollout.valid)
                measured["dead_units"] = rollout.engine.dead_units()
            lap("loss")

        def loss() -> tuple[torch.Tensor, Terms]:
            total, *terms, returns = actor_critic_loss(rollout, config, self._entropy_weight)
            note(rollout.values, returns)
            return total, {name: term.detach() for name, term in zip(TERMS, terms, strict=True)}

        def minibatch() -> Minibatch:
            values = rollout.taken()[1]
            valid = rollout.valid.numpy()
            returns = returns_of(rollout, config.gamma, config.gae_lambda, values)
            rows = np.flatnonzero(valid)
            note(values, returns)
            weights = 1 / max(len(rows), 1), UNCLIPPED, config.value_weight, float(self._entropy_weight)
            return Minibatch([*rollout.arrays, (returns - values).numpy(), returns.numpy(), valid], rows, weights)

        found = rollout.engine.gradient(self.flat.grad, loss, minibatch)
        return {name: found[name] for name in TERMS} | measured

    def _replayed(self, rollout: Rollout) -> Terms:
        rollout.check()
        if self._rollout is not None and rollout.rewards is not self._rollout.rewards:
            raise ValueError("on a GPU all rollouts that a learner is given must be of one collector")
        self._rollout = rollout
        return self._graph.replay()

    @cached_property
    def _graph(self) -> CudaGraph[Terms]:
        def work() -> Terms:
            assert self._rollout is not None
            # A copy evaluates the policy's outputs itself. A lap may wait for the device, which a capture forbids.
            return self._gradient(dataclasses.replace(self._rollout), True, lambda _: None)

        return CudaGraph(work)

    def _centred_step(self, centring: Centring, learning_rate: float, measure: bool) -> Terms:
        """The same on the centred gradient. The norm of the change is that of the parameters as they are exchanged."""
        data = self.flat.data
        before = data.clone() if measure else None
        with centring.centred():
            grad_norm = self._step(learning_rate, measure=False)["grad_norm"]
        return norms(grad_norm, data, before)
