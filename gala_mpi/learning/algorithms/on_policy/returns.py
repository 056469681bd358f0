"""Returns: what the steps of a rollout were worth, of their rewards and of values."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from gala_mpi import _learning

if TYPE_CHECKING:
    from gala_mpi.learning.rollout.rollout import Rollout
    from gala_mpi.learning.rollout.transitions import Transitions


def returns_of(rollout: Rollout, gamma: float, trace: float, values: torch.Tensor) -> torch.Tensor:
    """Return the `lambda_returns` (T, N) of a whole rollout, bootstrapped from its last values.

    Args:
        rollout: The steps.
        gamma: The discount.
        trace: The lambda of generalised advantage estimation.
        values: The values (T, N) of the rollout's observations.
    """
    return lambda_returns(rollout, gamma, trace, torch.cat((values, rollout.last_values[None])))


def lambda_returns(steps: Rollout | Transitions, gamma: float, trace: float, values: torch.Tensor) -> torch.Tensor:
    """Compute discounted returns (T, N), which are bootstrapped from values.

    A termination ends the sum, and a truncation continues it with the value of the final observation. Returns less
    values are the advantages of generalised advantage estimation (Schulman et al. 2016, equation 16).

    Args:
        steps: The rewards of T steps, and how their episodes end.
        gamma: The discount.
        trace: Lambda. At 1 these are n-step returns. With less, what follows a step is a mix of its value and its
            return.
        values: The values (T + 1, N) of the observations, and last those of what follows the steps.
    """
    not_over = gamma * (~steps.terminated).float()
    cut = not_over * steps.truncated
    returns = torch.addcmul(steps.rewards, cut, steps.truncated_values)
    continuing = not_over - cut
    # A step that a restart has broken is worth its own value: the episode was truncated before it.
    returns = torch.where(steps.truncated & ~steps.valid, values[:-1], returns)
    if returns.is_cpu and returns.dtype == values.dtype == torch.float32:
        _learning.lambda_returns(continuing.numpy(), values.numpy(), trace, returns.numpy())
        return returns
    next_return = values[-1]
    for t in reversed(range(len(returns))):
        next_return = returns[t].addcmul_(continuing[t], next_return)
        if trace < 1:
            next_return = torch.lerp(values[t], next_return, trace)
    return returns
