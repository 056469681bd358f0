"""Consecutive steps of a rank's simulators, which may span rollouts: the sliding window of interleaved PPO."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch


@dataclass(frozen=True)
class Transitions:
    """S consecutive steps of N simulators, which may span rollouts. Tensors are (S, N, ...), named as in `Rollout`.

    The first three also have the step after the last: what the policy saw, its recurrent state before that, and whether
    an episode began there. `log_probs` are those of the policy that acted.
    """

    observations: torch.Tensor
    states: torch.Tensor
    begins: torch.Tensor
    actions: torch.Tensor
    log_probs: torch.Tensor
    rewards: torch.Tensor
    terminated: torch.Tensor
    truncated: torch.Tensor
    valid: torch.Tensor
    truncated_values: torch.Tensor

    @torch.no_grad()
    def truncate(self, estimate_values: Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]) -> None:
        """End all episodes with the last step, in place, as the simulators are reset."""
        continuing = ~(self.terminated[-1] | self.truncated[-1])
        values = estimate_values(self.observations[-1:], self.states[-1:], self.begins[-1:])[0]
        self.truncated_values[-1] = torch.where(continuing, values, self.truncated_values[-1])
        self.truncated[-1] |= continuing

    def after(self, older: Transitions | None, steps: int) -> Transitions:
        """Return a copy that is preceded by the last of the `older` steps, up to `steps` in all."""
        if older is None:
            return Transitions(*(tensor.clone() for tensor in vars(self).values()))
        end = len(older.rewards)
        tail = slice(max(end + len(self.rewards) - steps, 0), end)
        pairs = zip(vars(older).values(), vars(self).values(), strict=True)
        return Transitions(*(torch.cat((old[tail], new)) for old, new in pairs))
