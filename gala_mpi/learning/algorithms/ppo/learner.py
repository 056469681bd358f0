"""Proximal policy optimisation (Schulman et al. 2017): several epochs of minibatches over each rollout.

The policy's loss does not reward moving an action's probability further than `clip_range` away from what it was in the
rollout. Advantages are standardised in each minibatch. All ranks that average gradients end their epochs together.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch

from gala_mpi.learning.algorithms.on_policy.learner import UNKNOWN, Learner, Losses, explained_variance
from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.algorithms.ppo.heuristics import LEAST_DEVIATION, standardised
from gala_mpi.learning.algorithms.ppo.losses import Coefficients, Samples, total_loss
from gala_mpi.learning.algorithms.schedule import scheduled
from gala_mpi.learning.rollout.engine import Minibatch, Terms
from gala_mpi.learning.rollout.rollout import Rollout


@dataclass(frozen=True)
class Taken:
    """What the rows of a rollout (R,) were when it was taken, and what they were worth."""

    log_probs: torch.Tensor
    values: torch.Tensor
    returns: torch.Tensor
    valid: torch.Tensor


def proximal_loss(
    rollout: Rollout, taken: Taken, rows: torch.Tensor, coefficients: Coefficients
) -> tuple[torch.Tensor, Terms]:
    """Return classic PPO's loss of some rows, and its terms."""
    valid = taken.valid[rows]
    returns = taken.returns[rows]
    weights = valid / valid.sum().clamp(min=1)
    advantages = standardised(returns - taken.values[rows], weights)
    log_probs, values, entropies = rollout.evaluate(rows)
    samples = Samples(log_probs - taken.log_probs[rows], advantages, returns - values, entropies, weights)
    return total_loss(samples, coefficients)


@dataclass(eq=False)
class ProximalLearner(Learner):
    """PPO's step. Subclasses choose the minibatches. `clip_factor` multiplies the clip range."""

    clip_factor: Callable[[], float] = field(default=lambda: 1.0)
    several = True

    def _open(self, progress: float, measure: bool) -> None:
        """Fix the schedules for an update."""
        config = self.config
        self._learning_rate = self._rate_at(progress)
        self._parameters_before = self.flat.data.clone() if measure else None
        self._step_terms: list[Terms] = []
        self._coefficients = Coefficients(
            clip_range=self.clip_factor() * scheduled(config.clip_range, config.clip_range_final, progress),
            value_weight=config.value_weight,
            entropy_weight=scheduled(config.entropy_weight, config.entropy_weight_final, progress),
            kl_penalty=config.kl_penalty,
            action_penalty=config.action_penalty if config.interleave else 0.0,
        )

    def _learn(self, terms: Terms, *, last: bool = False) -> bool:
        """One optimiser step on the gradient that gave `terms`; whether the remaining ones are to be left out.

        They are once the policy is `target_divergence` away from the rollout's, or if this is to be the `last`.
        """
        self._lap("backward")
        limit = self.config.target_divergence
        ends = self.controls.average_gradient(last or (limit is not None and float(terms["policy_divergence"]) > limit))
        if not ends or not self._step_terms:
            # A copy: on a GPU each step writes over the norm of the one before.
            terms["grad_norm"] = 1 * self._step(self._learning_rate, measure=False)["grad_norm"]
            self._step_terms.append(terms)
            self._lap("optimiser")
        return ends

    def _close(self, fit: tuple[torch.Tensor, torch.Tensor, torch.Tensor] | None) -> Losses:
        """End the update: the means over its steps. `fit` has the values, returns and validity of its rows."""
        self.updates += 1
        if not (step_terms := self._step_terms):
            return Losses(UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN)
        means: Terms = {
            name: sum((terms[name] for terms in step_terms), 0.0) / len(step_terms) for name in step_terms[0]
        }
        if self._parameters_before is not None and fit is not None:
            means["update_norm"] = torch.linalg.vector_norm(self.flat.data - self._parameters_before)
            means["explained_variance"] = explained_variance(*fit)
        return Losses(**means)


class ClassicLearner(ProximalLearner):
    """Takes a step on each minibatch of each epoch, after the rollout."""

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """All steps on `rollout`. Terms are means over them; `update_norm` is that of the whole change."""
        self._open(progress, measure)
        config = self.config
        log_probs, values = rollout.taken()
        returns = returns_of(rollout, config.gamma, config.gae_lambda, values)
        taken = Taken(*(tensor.flatten() for tensor in (log_probs, values, returns, rollout.valid)))
        self._lap("loss")
        for rows in (rows for _ in range(config.epochs) for rows in rollout.split(config.minibatches)):
            loss = partial(proximal_loss, rollout, taken, rows, self._coefficients)
            terms = rollout.engine.gradient(self.flat.grad, loss, partial(self._minibatch, rollout, taken, rows))
            if self._learn(terms, last=self.controls.should_stop()):
                break
        return self._close((values, returns, rollout.valid))

    def _minibatch(self, rollout: Rollout, taken: Taken, rows: torch.Tensor) -> Minibatch:
        valid = taken.valid.numpy()
        returns = taken.returns.numpy()
        chosen = rows.numpy()
        chosen = chosen[valid[chosen]]
        with np.errstate(all="ignore"):
            advantages = returns - taken.values.numpy()
            if len(chosen) > 1:
                advantages -= advantages[chosen].mean()
                advantages /= np.sqrt(np.square(advantages[chosen]).mean()) + LEAST_DEVIATION
        return Minibatch(
            [*rollout.arrays, advantages, returns, valid], chosen, (1 / max(len(chosen), 1), *self._coefficients)
        )
