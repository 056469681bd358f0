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

from gala_mpi.config import LearnerConfig
from gala_mpi.learning.algorithms.on_policy.learner import UNKNOWN, Learner, Losses, explained_variance
from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.algorithms.schedule import scheduled
from gala_mpi.learning.rollout.engine import Minibatch, Terms
from gala_mpi.learning.rollout.rollout import Rollout

# Added to the standard deviation of advantages, which may be zero.
LEAST_DEVIATION = 1e-8
LARGEST_LOG_RATIO = 1.0


@dataclass(frozen=True)
class Taken:
    """What the rows of a rollout (R,) were when it was taken, and what they were worth."""

    log_probs: torch.Tensor
    values: torch.Tensor
    returns: torch.Tensor
    valid: torch.Tensor


def proximal_loss(
    rollout: Rollout,
    taken: Taken,
    rows: torch.Tensor,
    config: LearnerConfig,
    clip_range: float,
    entropy_weight: torch.Tensor,
) -> tuple[torch.Tensor, Terms]:
    """Total loss of some rows, and its terms, each a mean over those that are valid."""
    valid, returns = taken.valid[rows], taken.returns[rows]
    weight = valid / valid.sum().clamp(min=1)
    advantages = standardised(returns - taken.values[rows], weight)
    log_probs, values, entropies = rollout.evaluate(rows)
    moved, errors = log_probs - taken.log_probs[rows], returns - values
    return clipped_loss(moved, advantages, errors, entropies, weight, clip_range, config, entropy_weight)


def clipped_loss(
    moved: torch.Tensor,
    advantages: torch.Tensor,
    errors: torch.Tensor,
    entropies: torch.Tensor,
    weight: torch.Tensor,
    clip_range: float,
    config: LearnerConfig,
    entropy_weight: torch.Tensor,
) -> tuple[torch.Tensor, Terms]:
    """Total loss and its terms, of rows with a `weight`. `moved` is the log ratio, `errors` those of the values.

    With a KL penalty the ratio follows its tangent beyond LARGEST_LOG_RATIO, so that no row dominates a gradient.
    """
    if config.kl_penalty:
        within = moved.clamp(max=LARGEST_LOG_RATIO)
        ratio = within.exp() * (1 + (moved - within))
    else:
        ratio = moved.exp()
    bounded = ratio.clamp(1 - clip_range, 1 + clip_range)
    policy_loss = -(weight * torch.minimum(advantages * ratio, advantages * bounded)).sum()
    value_loss = (weight * errors.square()).sum()
    entropy = (weight * entropies).sum()
    total = policy_loss + config.value_weight * value_loss - entropy_weight * entropy
    terms = {"policy_loss": policy_loss, "value_loss": value_loss, "entropy": entropy}
    # An estimate of the divergence that is never below zero: the mean of r - 1 - log r.
    terms["policy_divergence"] = (weight * (ratio - 1 - moved)).sum()
    terms["clip_fraction"] = (weight * (ratio != bounded)).sum()
    if config.kl_penalty:
        total = total + config.kl_penalty * terms["policy_divergence"]
    return total, {name: term.detach() for name, term in terms.items()}


def standardised(advantages: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Of mean 0 and standard deviation 1 over the rows that have a weight; the weights sum to 1.

    One row alone stays as it is: less its own mean it would teach the policy nothing.
    """
    centred = advantages - (weight * advantages).sum()
    scaled = centred / ((weight * centred.square()).sum().sqrt() + LEAST_DEVIATION)
    return torch.where(weight.amax() == 1, advantages, scaled)


@dataclass(eq=False)
class ProximalLearner(Learner):
    """PPO's step. Subclasses choose the minibatches. `clip_factor` multiplies the clip range."""

    clip_factor: Callable[[], float] = field(default=lambda: 1.0)
    several = True

    def _open(self, progress: float, measure: bool) -> None:
        """Fix the schedules for an update."""
        config, self._learning_rate = self.config, self._begin(progress)
        self._clip_range = self.clip_factor() * scheduled(config.clip_range, config.clip_range_final, progress)
        self._before = self.flat.data.clone() if measure else None
        self._found: list[Terms] = []
        entropy_weight = scheduled(config.entropy_weight, config.entropy_weight_final, progress)
        self._weights = self._clip_range, config.value_weight, entropy_weight, config.kl_penalty

    def _learn(self, terms: Terms, *, last: bool = False) -> bool:
        """One optimiser step on the gradient that gave `terms`; whether the remaining ones are to be left out.

        They are once the policy is `target_divergence` away from the rollout's, or if this is to be the `last`.
        """
        self._lap("backward")
        limit = self.config.target_divergence
        ends = self.controls.average_gradient(last or (limit is not None and float(terms["policy_divergence"]) > limit))
        if not ends or not self._found:
            # A copy: on a GPU each step writes over the norm of the one before.
            terms["grad_norm"] = 1 * self._step(self._learning_rate, measure=False)["grad_norm"]
            self._found.append(terms)
            self._lap("optimiser")
        return ends

    def _close(self, fit: tuple[torch.Tensor, torch.Tensor, torch.Tensor] | None) -> Losses:
        """End the update: the means over its steps. `fit` has the values, returns and validity of its rows."""
        self.updates += 1
        if not (found := self._found):
            return Losses(UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN)
        means: Terms = {name: sum((terms[name] for terms in found), 0.0) / len(found) for name in found[0]}
        if self._before is not None and fit is not None:
            means["update_norm"] = torch.linalg.vector_norm(self.flat.data - self._before)
            means["explained_variance"] = explained_variance(*fit)
        return Losses(**means)


class ClassicLearner(ProximalLearner):
    """Takes a step on each minibatch of each epoch, after the rollout."""

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """All steps on `rollout`. Terms are means over them; `update_norm` is that of the whole change."""
        self._open(progress, measure)
        config, (log_probs, values) = self.config, rollout.taken()
        returns = returns_of(rollout, config.gamma, config.gae_lambda, values)
        taken = Taken(*(tensor.flatten() for tensor in (log_probs, values, returns, rollout.valid)))
        self._lap("loss")
        for rows in (rows for _ in range(config.epochs) for rows in rollout.split(config.minibatches)):
            loss = partial(proximal_loss, rollout, taken, rows, config, self._clip_range, self._entropy_weight)
            terms = rollout.engine.gradient(self.flat.grad, loss, partial(self._minibatch, rollout, taken, rows))
            if self._learn(terms, last=self.controls.should_stop()):
                break
        return self._close((values, returns, rollout.valid))

    def _minibatch(self, rollout: Rollout, taken: Taken, rows: torch.Tensor) -> Minibatch:
        valid, returns, chosen = taken.valid.numpy(), taken.returns.numpy(), rows.numpy()
        chosen = chosen[valid[chosen]]
        with np.errstate(all="ignore"):
            advantages = returns - taken.values.numpy()
            if len(chosen) > 1:
                advantages -= advantages[chosen].mean()
                advantages /= np.sqrt(np.square(advantages[chosen]).mean()) + LEAST_DEVIATION
        return Minibatch(
            [*rollout.arrays, advantages, returns, valid], chosen, (1 / max(len(chosen), 1), *self._weights)
        )
