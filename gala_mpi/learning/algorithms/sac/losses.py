"""SAC's losses, a function for each equation of Haarnoja et al. (2018), arXiv:1812.05905.

These functions define the algorithm. For the built-in networks `src/learning/sac.c` computes the same gradients faster.
So an edit to them changes training only under GALA_MPI_AUTOGRAD=1, and fails `test_sac_losses.py` until the kernel
follows it.

A batch has N transitions, and an action k dimensions. `values` (2, N) are those of both critics.
"""

from __future__ import annotations

from typing import NamedTuple

import torch


class Weights(NamedTuple):
    """The present weights of the losses' terms, in the order in which the kernel takes them."""

    temperature: float
    entropy_baseline: float
    """The entropy of a whole action that earns no bonus in the targets."""
    target_pessimism: float
    actor_pessimism: float
    action_penalty: float
    """In units of the temperature."""


def pessimistic_value(values: torch.Tensor, pessimism: float) -> torch.Tensor:
    """Combine both critics into (N,): their mean at a `pessimism` of 0, and their minimum at 1."""
    first, second = values.unbind()
    return (first + second - pessimism * (first - second).abs()) / 2


def soft_value(values: torch.Tensor, log_probs: torch.Tensor, weights: Weights) -> torch.Tensor:
    """Estimate the observations' values (N,) from one sampled action each, with its entropy bonus (equation 3)."""
    entropy_bonus = -weights.temperature * (log_probs + weights.entropy_baseline)
    return pessimistic_value(values, weights.target_pessimism) + entropy_bonus


def bellman_target(rewards: torch.Tensor, discounts: torch.Tensor, next_values: torch.Tensor) -> torch.Tensor:
    """Return what the critics should predict (equation 2). All are (N,), and a termination has a discount of 0."""
    return rewards + discounts * next_values


def critic_loss(values: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the mean squared distance of both critics from the `targets` (N,) (equation 5)."""
    return (values - targets).square().mean()


def action_penalty(means: torch.Tensor, weights: Weights) -> torch.Tensor:
    """Return the cost (N,) of the Gaussians' `means` (N, k) for leaving the middle of the actions' range."""
    return weights.action_penalty * means.square().sum(1) / 2


def actor_loss(values: torch.Tensor, log_probs: torch.Tensor, means: torch.Tensor, weights: Weights) -> torch.Tensor:
    """Trade the value of the actor's sampled actions against their entropy (equation 9) and the action penalty.

    Args:
        values: Both critics' values (2, N) of the sampled actions.
        log_probs: The log-probabilities (N,) of those actions.
        means: The means (N, k) of the Gaussians that they were drawn from.
        weights: The weights of the terms.
    """
    costs = log_probs + action_penalty(means, weights)
    return weights.temperature * costs.mean() - pessimistic_value(values, weights.actor_pessimism).mean()


def temperature_gradient(entropy: float, target_entropy: float) -> float:
    """Return the gradient for the temperature's logarithm, which lowers it while the entropy is above its target.

    This is the gradient of equation 18 for the temperature itself. The kernel has no copy of it.
    """
    return entropy - target_entropy
