"""Returns: what the steps of a rollout were worth, of their rewards and of values."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from gala_mpi import _learning

if TYPE_CHECKING:
    from gala_mpi.learning.rollout.rollout import Rollout
    from gala_mpi.learning.rollout.transitions import Transitions


def returns_of(rollout: Rollout, gamma: float, trace: float, values: torch.Tensor) -> torch.Tensor:
    """Discounted returns (T, N), bootstrapped from the value of the last observation of what was not over.

    Termination ends the sum; truncation continues from the value of the final observation.

    With a `trace` (lambda) of 1 they are n-step returns. With less, what follows a step is a mean of the value there,
    by `values` (T, N), and of the return, by its weight: returns less values are then the advantages of generalised
    advantage estimation (Schulman et al. 2016, equation 16).
    """
    return lambda_returns(rollout, gamma, trace, torch.cat((values, rollout.last_values[None])))


def lambda_returns(steps: Rollout | Transitions, gamma: float, trace: float, values: torch.Tensor) -> torch.Tensor:
    """The same by `values` (T + 1, N), the last of which are of what follows the steps."""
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
