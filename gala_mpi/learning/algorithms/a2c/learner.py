"""The learner: one advantage actor-critic step on a rollout (Mnih et al. 2016, synchronous form)."""

from __future__ import annotations

import copy
import dataclasses
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from gala_mpi.config import LearnerConfig
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.algorithms.a2c.centring import Centring
from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS, Optimiser
from gala_mpi.learning.algorithms.schedule import decayed, scheduled
from gala_mpi.learning.rollout.collector import Rollout
from gala_mpi.learning.rollout.cuda_graph import CudaGraph
from gala_mpi.learning.rollout.fused import UNCLIPPED, Array, Kernels
from gala_mpi.stopwatch import Stopwatch

Scalar = torch.Tensor | float
Terms = dict[str, Scalar]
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


def actor_critic_loss(
    rollout: Rollout, config: LearnerConfig, entropy_weight: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Total loss, its three terms (policy, squared value error, entropy) and the returns, over valid rows.

    `entropy_weight` takes the place of the configuration's, which is that of the run's beginning.
    """
    returns = returns_of(rollout, config.gamma, config.gae_lambda, rollout.values.detach())
    weight = rollout.valid / rollout.valid.sum().clamp(min=1)
    errors = returns - rollout.values
    policy_loss = -(weight * errors.detach() * rollout.log_probs).sum()
    value_loss = (weight * errors.square()).sum()
    entropy = (weight * rollout.entropies).sum()
    bonus = (config.entropy_weight if entropy_weight is None else entropy_weight) * entropy
    total = policy_loss + config.value_weight * value_loss - bonus
    return total, policy_loss, value_loss, entropy, returns


def _variance(values: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """Variance over the valid rows; 0 where there is none."""
    weight = valid / valid.sum().clamp(min=1)
    return (weight * (values - (weight * values).sum()).square()).sum()


def explained_variance(values: torch.Tensor, returns: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """The share of the returns' variance that values explain, over the valid rows."""
    return 1 - _variance(returns - values, valid) / _variance(returns, valid).clamp(min=1e-12)


def _norms(grad_norm: Scalar, data: torch.Tensor, before: torch.Tensor | None) -> Terms:
    """The terms of Losses that a step gives; the norm of the change if the parameters `before` it were kept."""
    return {"grad_norm": grad_norm} | (
        {} if before is None else {"update_norm": torch.linalg.vector_norm(data - before)}
    )


class Supervisor:
    """What a learner asks of the run that it is part of. These are the answers for a learner on its own."""

    def rate_for(self, share: float, full_rate: float) -> float:
        """The learning rate for a share of all ranks, given that for all."""
        return full_rate

    def clip_factor(self, share: float) -> float:
        """What PPO's clip range is multiplied by, for a share of all ranks."""
        return 1.0

    def leaves_off(self) -> bool:
        """Asked between two steps on one rollout: whether the others are left out, as the run is to end."""
        return False

    def has_gradient(self) -> None:
        """Called when the flat gradient is this rank's own: before any average, and before it is clipped."""


class Learner:
    """A2C's loss, its gradient with a bounded norm, and an optimiser's step on it. For a CPU; see `algorithms`.

    `learning_rate` is that for all ranks, to which the configuration's rises in its warm-up. `average_gradient`, if
    given, is called on the flat gradient (n,) between its computation and its use: the place of a synchronous
    all-reduce. It is told, and tells of all ranks, whether enough steps were taken on this rollout.
    """

    def __init__(
        self,
        flat: FlatParameters,
        config: LearnerConfig,
        learning_rate: float,
        average_gradient: Callable[[torch.Tensor, bool], bool] | None = None,
        stopwatch: Stopwatch | None = None,
    ) -> None:
        self._flat, self._config, self._full_rate = flat, config, learning_rate
        self._average_gradient = average_gradient
        self._lap = (stopwatch or Stopwatch()).lap
        self.optimiser = OPTIMISERS[config.optimiser](flat.data, flat.grad, config)
        """Checkpoints hold its state and its steps, and give them back."""
        self._entropy_weight = torch.zeros((), device=flat.data.device)
        self.updates = 0
        """The age of the optimiser's state in updates, which the warm-up goes by. Checkpoints give it back too."""
        self.share = 1.0
        """The share of all ranks that takes part still."""
        self.supervisor = Supervisor()
        self.centring: Centring | None = None
        """What centres the steps, if the configuration asks for it."""

    def forget(self) -> None:
        """Reset the optimiser's state, and begin the warm-up anew, as after parameters that were not finite."""
        self.optimiser.reset()
        self.updates = 0

    def state(self) -> dict[str, Array]:
        """What checkpoints hold of the algorithm beside the optimiser's state: nothing here."""
        return {}

    def restore(self, state: Mapping[str, Array]) -> None:
        """Take over what `state` gave."""

    def begin(self, progress: float, *, measure: bool) -> None:
        """Be told before a rollout what `update` is told after it."""

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """One step on `rollout`; `progress` in [0, 1] is how much of the budget is spent.

        Only with `measure` are the norm of the parameters' change, which costs a copy of them, the explained variance
        and the dead units computed; else they are NaN.
        """
        learning_rate = self._begin(progress)
        terms = self._gradient(rollout, measure)
        if self.centring is None:
            self._average()
            norms = self._step(learning_rate, measure)
        else:
            self.centring.observe(rollout.layer_inputs)
            self._average()
            norms = self._centred_step(self.centring, learning_rate, measure)
        self._lap("optimiser")
        self.updates += 1
        return Losses(**terms, **norms)

    def _begin(self, progress: float) -> float:
        """Set what changes over the run; the learning rate."""
        config = self._config
        self._entropy_weight.fill_(scheduled(config.entropy_weight, config.entropy_weight_final, progress))
        return self._rate_at(progress)

    def _average(self, *, enough: bool = False) -> bool:
        """Average the gradient over all ranks that do so; whether one of them has taken enough steps."""
        self.supervisor.has_gradient()
        if self._average_gradient is None:
            return enough
        ends = self._average_gradient(self._flat.grad, enough)
        self._lap("exchange")
        return ends

    def _rate_at(self, progress: float) -> float:
        config, rate = self._config, self.supervisor.rate_for(self.share, self._full_rate)
        if self.updates < config.learning_rate_warmup and rate > config.learning_rate:
            rate = config.learning_rate + (rate - config.learning_rate) * self.updates / config.learning_rate_warmup
        return decayed(rate, config.learning_rate_decay, progress)

    def _clip_at(self, progress: float) -> float:
        config = self._config
        factor = self.supervisor.clip_factor(self.share)
        return factor * scheduled(config.clip_range, config.clip_range_final, progress)

    def _fused_gradient(self, kernels: Kernels, rollout: Rollout, measure: bool) -> Terms:
        config, values, valid = self._config, rollout.taken()[1], rollout.valid.numpy()
        returns = returns_of(rollout, config.gamma, config.gae_lambda, values)
        batch, rows = [*rollout.arrays, (returns - values).numpy(), returns.numpy(), valid], np.flatnonzero(valid)
        self._lap("loss")
        loss = 1 / max(len(rows), 1), UNCLIPPED, config.value_weight, float(self._entropy_weight)
        found = kernels.gradient(batch, rows, loss)
        terms: Terms = {name: found[name] for name in ("policy_loss", "value_loss", "entropy")}
        if measure:
            terms["explained_variance"] = explained_variance(values, returns, rollout.valid)
            terms["dead_units"] = rollout.dead_units()
        self._lap("backward")
        return terms

    def _gradient(self, rollout: Rollout, measure: bool) -> Terms:
        """Compute the flat gradient; the terms of Losses that are known with it."""
        if rollout.kernels is not None:
            return self._fused_gradient(rollout.kernels, rollout, measure)
        total, terms = self._loss(rollout, measure)
        self._lap("loss")
        self._backward(total)
        self._lap("backward")
        return terms

    def _loss(self, rollout: Rollout, measure: bool) -> tuple[torch.Tensor, Terms]:
        total, policy_loss, value_loss, entropy, returns = actor_critic_loss(
            rollout, self._config, self._entropy_weight
        )
        terms = {"policy_loss": policy_loss, "value_loss": value_loss, "entropy": entropy}
        if measure:
            terms["explained_variance"] = explained_variance(rollout.values.detach(), returns, rollout.valid)
            terms["dead_units"] = rollout.dead_units()
        return total, {name: term.detach() for name, term in terms.items()}

    def _backward(self, total: torch.Tensor) -> None:
        self._flat.grad.zero_()
        total.backward()  # type: ignore[no-untyped-call]

    def _step(self, learning_rate: float, measure: bool) -> Terms:
        """One step on the gradient, scaled down to the greatest norm if it is longer; the other terms of Losses."""
        data, grad = self._flat.data, self._flat.grad
        grad_norm = torch.linalg.vector_norm(grad)
        if math.isinf(grad_norm):
            # Squares are beyond float32 long before the gradient is. The scale would be zero, and nothing learned.
            grad_norm = torch.linalg.vector_norm(grad, dtype=torch.float64)
        before = data.clone() if measure else None
        # A norm that is not a number makes all of them so: no half of the parameters goes on.
        self.optimiser.step(min(self._config.max_grad_norm / (float(grad_norm) + 1e-6), 1.0), learning_rate)
        return _norms(grad_norm, data, before)

    def _centred_step(self, centring: Centring, learning_rate: float, measure: bool) -> Terms:
        """The same on the centred gradient. The norm of the change is that of the parameters as they are exchanged."""
        data = self._flat.data
        before = data.clone() if measure else None
        with centring.centred():
            grad_norm = self._step(learning_rate, measure=False)["grad_norm"]
        return _norms(grad_norm, data, before)


class GpuLearner(Learner):
    """The same on a GPU, where the gradient and the step are a CUDA graph each.

    All rollouts must be of one collector, else ValueError. Everything but the norm of a centred step is measured each
    time, and the losses of an update are overwritten by the next one.
    """

    _rollout: Rollout | None = None

    @cached_property
    def _rate(self) -> torch.Tensor:
        return torch.zeros((), device=self._flat.data.device)

    @cached_property
    def _gradient_graph(self) -> CudaGraph[Terms]:
        return CudaGraph(self._whole_gradient)

    @cached_property
    def _step_graph(self) -> CudaGraph[Terms]:
        return CudaGraph(
            lambda: self._whole_step(self.optimiser),
            rehearsal=lambda: self._whole_step(copy.deepcopy(self.optimiser)),
        )

    def _gradient(self, rollout: Rollout, measure: bool) -> Terms:
        rollout.check()
        if self._rollout is not None and rollout.rewards is not self._rollout.rewards:
            raise ValueError("on a GPU all rollouts that a learner is given must be of one collector")
        self._rollout = rollout
        terms = self._gradient_graph.replay()
        self._lap("backward")
        return terms

    def _whole_gradient(self) -> Terms:
        assert self._rollout is not None
        # A copy evaluates the policy's outputs itself, whoever has asked the rollout for them.
        total, terms = self._loss(dataclasses.replace(self._rollout), measure=True)
        self._backward(total)
        return terms

    def _step(self, learning_rate: float, measure: bool) -> Terms:
        self._rate.fill_(learning_rate)
        return self._step_graph.replay()

    def _whole_step(self, optimiser: Optimiser) -> Terms:
        # Squares may be beyond float32.
        grad_norm, before = torch.linalg.vector_norm(optimiser.grad, dtype=torch.float64), optimiser.data.clone()
        optimiser.step_in_graph((self._config.max_grad_norm / (grad_norm + 1e-6)).clamp(max=1), self._rate)
        return _norms(grad_norm, optimiser.data, before)
