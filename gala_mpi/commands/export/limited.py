"""An exported policy under --max-action-change, in torch. `envs.rate_limit` is the reference. Local.

It wraps the policy, which sees the last action and gives a move. The file takes observations without the last
action and gives what the plant takes. Its state is that of the policy, followed by that of the limit.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch

from gala_mpi.commands.export.program import ACTIONS, NEW_STATE, OBSERVATIONS, OUTPUTS, STATE, Arrays, Program
from gala_mpi.envs.history import History
from gala_mpi.envs.rate_limit import RateLimit
from gala_mpi.learning.policies.networks import Policy

CONSTANTS = ("low", "high", "initial", "most")


class LimitedProgram(Program):
    """A `Program` with the methods of a `RateLimit` around it."""

    def __init__(self, policy: Policy, limit: RateLimit, history: History | None = None) -> None:
        super().__init__(policy, limit.actions, history=history)
        self._limit = limit
        self._policy_has_state = self.recurrent
        self.state_size += limit.state_size
        for name in CONSTANTS:
            self.register_buffer(f"limit_{name}", torch.tensor(getattr(limit, name)), persistent=False)
        self.register_buffer("is_limited", torch.tensor(limit.is_limited.astype(np.float64)), persistent=False)
        self.register_buffer("rounding", torch.tensor([limit.rounding], dtype=torch.float64), persistent=False)

    def forward(self, observations: torch.Tensor, *others: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """As `Program.forward`."""
        limit = self._limit
        count = limit.applied.count
        low, high, initial, most = (self.get_buffer(f"limit_{name}") for name in CONSTANTS)
        offsets = others[0][:, -2 * count :].to(torch.float64)
        last = _between(initial + offsets[:, :count] + offsets[:, count:], low, high)
        dtype = getattr(torch, str(limit.observations.dtype))
        inputs = observations.flatten(1).to(dtype)
        states = [others[0][:, : -2 * count]] if self._policy_has_state else []
        chosen, *results = self.act(torch.cat([inputs, last.to(dtype)], 1), states, None)

        origins = inputs[:, -count:].to(torch.float64) if limit.corrects else self.get_buffer("is_limited") * last
        targets = origins + chosen.unsqueeze(-1).flatten(1).to(torch.float64)
        reach = most - self.get_buffer("rounding") * (most + last.abs() + initial.abs())
        reach = torch.maximum(reach, torch.zeros_like(reach))
        taken = _between(_between(targets, low, high), last - reach, last + reach).to(chosen.dtype)

        new_offsets = taken.to(torch.float64) - initial
        rounded = new_offsets.to(torch.float32)
        remainders = (new_offsets - rounded.to(torch.float64)).to(torch.float32)
        kept = [results.pop()] if self._policy_has_state else []
        return taken.reshape(chosen.shape), *results, torch.cat([*kept, rounded, remainders], 1)

    def differences(self, inputs: Arrays, found: Arrays) -> Iterator[str]:
        """In what the exported program's results `found` are not those of the policy under its limit."""
        limit = self._limit
        state, own = np.split(inputs[STATE], [-limit.state_size], 1)
        new_state, new_own = np.split(found[NEW_STATE], [-limit.state_size], 1)
        shown = limit.shown(own, inputs[OBSERVATIONS])
        chosen = limit.actions.decode(self._policy.distribution.mode(torch.from_numpy(found[OUTPUTS])).numpy())
        of_policy = {**found, ACTIONS: chosen, NEW_STATE: new_state}
        yield from super().differences({OBSERVATIONS: shown, STATE: state}, of_policy)
        expected = limit.taken(own, shown, chosen)
        taken = found[ACTIONS]
        if taken.dtype != expected.dtype or taken.shape != expected.shape:
            yield f"{ACTIONS} ({taken.dtype} {taken.shape}, not {expected.dtype} {expected.shape})"
            return
        sizes = np.abs(expected) + np.abs(chosen) + (limit.actions.scaling or (0, 1))[1]
        if (np.abs(taken - expected) > 4 * np.finfo(taken.dtype).eps * sizes).any():
            yield f"{ACTIONS} by up to {np.abs(taken - expected).max():.2g}"
        if (np.abs(taken.reshape(len(own), -1) - limit.last(own)) > limit.most).any():
            yield f"{ACTIONS} exceed --max-action-change"
        if not np.array_equal(new_own, limit.after(taken)):
            yield f"{NEW_STATE} lacks the last action"


def _between(values: torch.Tensor, low: torch.Tensor, high: torch.Tensor) -> torch.Tensor:
    return torch.minimum(torch.maximum(values, low), high)
