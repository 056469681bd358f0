"""Proximal policy optimisation (Schulman et al. 2017): several epochs of minibatches over each rollout.

The policy's loss does not reward moving an action's probability further than `clip_range` away from what it was in the
rollout. Advantages are standardised in each minibatch. All ranks that average gradients end their epochs together.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch

from gala_mpi.config import LearnerConfig
from gala_mpi.learning.algorithms.a2c.learner import GpuLearner, Learner, Losses, Terms, explained_variance
from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.rollout.collector import Rollout

# Added to the standard deviation of advantages, which may be zero.
LEAST_DEVIATION = 1e-8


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
    return clipped_loss(moved, advantages, errors, entropies, weight, clip_range, config.value_weight, entropy_weight)


def clipped_loss(
    moved: torch.Tensor,
    advantages: torch.Tensor,
    errors: torch.Tensor,
    entropies: torch.Tensor,
    weight: torch.Tensor,
    clip_range: float,
    value_weight: float,
    entropy_weight: torch.Tensor,
) -> tuple[torch.Tensor, Terms]:
    """Total loss and its terms, of rows with a `weight`. `moved` is the log ratio, `errors` those of the values."""
    ratio = moved.exp()
    bounded = ratio.clamp(1 - clip_range, 1 + clip_range)
    policy_loss = -(weight * torch.minimum(advantages * ratio, advantages * bounded)).sum()
    value_loss = (weight * errors.square()).sum()
    entropy = (weight * entropies).sum()
    total = policy_loss + value_weight * value_loss - entropy_weight * entropy
    terms = {"policy_loss": policy_loss, "value_loss": value_loss, "entropy": entropy}
    # An estimate of the divergence that is never below zero: the mean of r - 1 - log r.
    terms["policy_divergence"] = (weight * (ratio - 1 - moved)).sum()
    terms["clip_fraction"] = (weight * (ratio != bounded)).sum()
    return total, {name: term.detach() for name, term in terms.items()}


def standardised(advantages: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Of mean 0 and standard deviation 1 over the rows that have a weight; the weights sum to 1.

    One row alone stays as it is: less its own mean it would teach the policy nothing.
    """
    centred = advantages - (weight * advantages).sum()
    scaled = centred / ((weight * centred.square()).sum().sqrt() + LEAST_DEVIATION)
    return torch.where(weight.amax() == 1, advantages, scaled)


def mean_terms(found: list[Terms]) -> Terms:
    """The mean of each term over some optimiser steps."""
    return {name: sum((terms[name] for terms in found), 0.0) / len(found) for name in found[0]}


class ProximalLearner(Learner):
    """Takes a step on each minibatch of each epoch, until the policy is `target_divergence` away from the rollout's.

    Or until the run is to end: what is left of the epochs is left out, and a run that goes on begins a new rollout.
    """

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """All steps on `rollout`. Terms are means over them; `update_norm` is that of the whole change."""
        config, learning_rate = self._config, self._begin(progress)
        clip_range = self._clip_at(progress)
        log_probs, values = rollout.taken()
        returns = returns_of(rollout, config.gamma, config.gae_lambda, values)
        taken = Taken(*(tensor.flatten() for tensor in (log_probs, values, returns, rollout.valid)))
        self._lap("loss")
        before = self._flat.data.clone() if measure else None
        found: list[Terms] = []
        for rows in (rows for _ in range(config.epochs) for rows in rollout.split(config.minibatches)):
            terms = self._minibatch_gradient(rollout, taken, rows, clip_range)
            self._lap("backward")
            limit = config.target_divergence
            far = limit is not None and float(terms["policy_divergence"]) > limit
            ends = self._average(enough=far or self.supervisor.leaves_off())
            if not ends or not found:
                # A copy: on a GPU each step writes over the norm of the one before.
                norm = 1 * self._step(learning_rate, measure=False)["grad_norm"]
                found.append(terms | {"grad_norm": norm})
                self._lap("optimiser")
            if ends:
                break
        self.updates += 1
        means = mean_terms(found)
        if before is not None:
            means["update_norm"] = torch.linalg.vector_norm(self._flat.data - before)
            means["explained_variance"] = explained_variance(values, returns, rollout.valid)
        return Losses(**means)

    def _minibatch_gradient(self, rollout: Rollout, taken: Taken, rows: torch.Tensor, clip_range: float) -> Terms:
        if rollout.kernels is None:
            total, terms = proximal_loss(rollout, taken, rows, self._config, clip_range, self._entropy_weight)
            self._lap("loss")
            self._backward(total)
            return terms
        valid, returns, chosen = taken.valid.numpy(), taken.returns.numpy(), rows.numpy()
        chosen = chosen[valid[chosen]]
        with np.errstate(all="ignore"):
            advantages = returns - taken.values.numpy()
            if len(chosen) > 1:
                advantages -= advantages[chosen].mean()
                advantages /= np.sqrt(np.square(advantages[chosen]).mean()) + LEAST_DEVIATION
        self._lap("loss")
        loss = 1 / max(len(chosen), 1), clip_range, self._config.value_weight, float(self._entropy_weight)
        return dict(rollout.kernels.gradient([*rollout.arrays, advantages, returns, valid], chosen, loss))


class GpuProximalLearner(ProximalLearner, GpuLearner):
    """The same on a GPU, where the optimiser's step is a CUDA graph."""
