"""PPO's loss (Schulman et al. 2017, arXiv:1707.06347), with a function for each term.

These functions define the loss. For small dense networks on a CPU, `src/learning/dense.c` computes the same much
faster, and they are not called. **To train with an edit to them, set GALA_MPI_AUTOGRAD=1.**
`tests/learning/test_references.py` fails while the two differ.

Tensors have one entry for each row of a minibatch. Each term is a mean over the rows: their `weights` are 0 where a
row is not valid, and sum to about 1.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gala_mpi.learning.rollout.engine import Terms


class Coefficients(NamedTuple):
    """The numbers in the loss, in the order of `struct loss` in `src/learning/dense.h`."""

    clip_range: float
    value_weight: float
    entropy_weight: float
    kl_penalty: float
    action_penalty: float


class Samples(NamedTuple):
    """A minibatch as the current policy sees it."""

    log_ratios: torch.Tensor
    """The log-probabilities of the actions now, less those under the policy that acted."""
    advantages: torch.Tensor
    value_errors: torch.Tensor
    entropies: torch.Tensor
    weights: torch.Tensor
    mean_actions: torch.Tensor | None = None
    """The means (..., action dimensions) of continuous actions, if they are to be penalised."""


def total_loss(samples: Samples, coefficients: Coefficients) -> tuple[torch.Tensor, Terms]:
    """Return the loss to minimise, and the terms that are recorded as metrics."""
    weights = samples.weights
    ratios = samples.log_ratios.exp()
    clipped_ratios = ratios.clamp(1 - coefficients.clip_range, 1 + coefficients.clip_range)
    terms = {
        "policy_loss": policy_loss(ratios, clipped_ratios, samples.advantages, weights),
        "value_loss": value_loss(samples.value_errors, weights),
        "entropy": entropy(samples.entropies, weights),
        "policy_divergence": kl_divergence(ratios, samples.log_ratios, weights),
        "clip_fraction": (weights * (ratios != clipped_ratios)).sum(),
    }
    total = terms["policy_loss"] + coefficients.value_weight * terms["value_loss"]
    total = total - coefficients.entropy_weight * terms["entropy"]
    if coefficients.kl_penalty:
        total = total + coefficients.kl_penalty * terms["policy_divergence"]
    if coefficients.action_penalty and samples.mean_actions is not None:
        total = total + coefficients.action_penalty * action_size(samples.mean_actions, weights)
    return total, {name: term.detach() for name, term in terms.items()}


def policy_loss(
    ratios: torch.Tensor, clipped_ratios: torch.Tensor, advantages: torch.Tensor, weights: torch.Tensor
) -> torch.Tensor:
    """Return the negative of the clipped surrogate objective, the paper's equation 7.

    Args:
        ratios: The probabilities of the actions now, over those under the policy that acted.
        clipped_ratios: The ratios within the clip range.
        advantages: The scaled advantages.
        weights: The weight of each row.
    """
    return -(weights * torch.minimum(advantages * ratios, advantages * clipped_ratios)).sum()


def value_loss(value_errors: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the mean squared difference between returns and values."""
    return (weights * value_errors.square()).sum()


def entropy(entropies: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the policy's mean entropy, in nat."""
    return (weights * entropies).sum()


def kl_divergence(ratios: torch.Tensor, log_ratios: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Estimate the KL divergence from the policy that acted as the mean of r - 1 - log r, which is never negative."""
    return (weights * (ratios - 1 - log_ratios)).sum()


def action_size(mean_actions: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the Huber loss of the mean actions against 0, summed over the action dimensions."""
    sizes = torch.nn.functional.huber_loss(mean_actions, torch.zeros_like(mean_actions), reduction="none")
    return (weights * sizes.sum(-1)).sum()
