"""A2C's loss (Mnih et al. 2016, arXiv:1602.01783), with a function for each term.

These functions define the loss. For small dense networks on a CPU, `src/learning/dense.c` computes the same much
faster, and they are not called. **To train with an edit to them, set GALA_MPI_AUTOGRAD=1.**
`tests/learning/test_references.py` fails while the two differ.

Tensors are (T, N). Each term is a mean over the rows: their `weights` are 0 where a row is not valid, and sum to 1.
"""

from __future__ import annotations

import torch

from gala_mpi.learning.algorithms.on_policy.returns import returns_of
from gala_mpi.learning.rollout.rollout import Rollout
from gala_mpi.settings import LearnerConfig


def actor_critic_loss(
    rollout: Rollout, config: LearnerConfig, entropy_weight: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return the loss to minimise, its three terms (policy, value, entropy), and the returns.

    `entropy_weight` takes the place of the configuration's, which is that of the run's beginning.
    """
    returns = returns_of(rollout, config.gamma, config.gae_lambda, rollout.values.detach())
    weights = rollout.valid / rollout.valid.sum().clamp(min=1)
    value_errors = returns - rollout.values
    policy_term = policy_loss(rollout.log_probs, value_errors.detach(), weights)
    value_term = value_loss(value_errors, weights)
    entropy_term = entropy(rollout.entropies, weights)
    bonus = (config.entropy_weight if entropy_weight is None else entropy_weight) * entropy_term
    total = policy_term + config.value_weight * value_term - bonus
    return total, policy_term, value_term, entropy_term, returns


def policy_loss(log_probs: torch.Tensor, advantages: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the term whose gradient is the negative of the policy gradient."""
    return -(weights * advantages * log_probs).sum()


def value_loss(value_errors: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the mean squared difference between returns and values."""
    return (weights * value_errors.square()).sum()


def entropy(entropies: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the policy's mean entropy, in nat."""
    return (weights * entropies).sum()
