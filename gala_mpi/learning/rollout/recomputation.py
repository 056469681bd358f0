"""Recomputation: the general way to a rollout's gradients, for any policy and at any parameters.

Observations of a rollout are kept, and the policy sees them again for the loss, with a graph by autograd: once for A2C,
in minibatches and several times for PPO. For A2C on chains of layers the `tape` gives the same without a second pass.

A policy with a core goes through the rollout again step by step, from the state that each episode had when the rollout
began. `_states[t]` is what it remembers before the observations of turn t: written by the pass before, and by `restart`
where an episode begins. No pass reads what it writes itself, so making one twice, as for a CUDA graph, does no harm.
"""

from __future__ import annotations

from functools import cached_property

import torch

from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.rollout.engine import Engine

# Of a pass without gradients: bounds the memory of its activations.
ROWS_AT_ONCE = 256


class Recomputation(Engine):
    """The general engine, for any policy and at any parameters: it keeps the observations, and passes them again.

    A policy with a core goes through the rollout again step by step, from the state that each episode had when the
    rollout began. `_states[t]` is what it remembers before the observations of turn t. The pass before writes it, and
    `restart` where an episode begins. No pass reads what it writes itself, so making one twice, as for a CUDA graph,
    does no harm.

    Args:
        policy: The policy.
        steps: The length T of a rollout, which has T + 1 batches of observations.
        count: The number N of simulators.
        shape: The shape of one observation.
        dtype: The type of the observations.
        precision: The number format of the network's body, float32 or bfloat16.
        groups: The groups of simulators, whose observations come in turns.
    """

    name = "autograd"

    def __init__(
        self,
        policy: Policy,
        steps: int,
        count: int,
        shape: tuple[int, ...],
        dtype: torch.dtype,
        *,
        precision: torch.dtype = torch.float32,
        groups: int = 1,
    ) -> None:
        self._policy = policy
        self._steps = steps
        self._count = count
        self._precision = precision
        self._device = next(policy.parameters()).device
        self._groups = groups
        # A convolution whose weight has channels last would reorder its inputs in each pass, forward and backward.
        first = next(iter(policy.body), None)
        self._channels_last = isinstance(first, torch.nn.Conv2d) and not first.weight.is_contiguous()
        turns = (steps + 1) * groups
        rows = count // groups
        # torch chooses no rows of these. The policy makes float32 of them in any case.
        dtype = torch.float32 if dtype in (torch.uint16, torch.uint32, torch.uint64) else dtype
        self._observations = torch.zeros(turns, rows, *shape, dtype=dtype, device=self._device)
        self._states = torch.zeros(turns + groups, rows, policy.state_size, device=self._device)
        self._begins = torch.zeros(turns, rows, 1, device=self._device)
        self._outputs = torch.zeros(turns, rows, policy.distribution.width, device=self._device)
        self._values = torch.zeros(turns, rows, device=self._device)

    def _by_step(self, turns: torch.Tensor) -> torch.Tensor:
        """View a tensor of turns with the rows of all groups side by side: (T, N, ...)."""
        return turns.view(len(turns) // self._groups, self._count, *turns.shape[2:])

    @property
    def memory(self) -> torch.Tensor:
        """What the policy remembers of each episode (N, state_size) when the next rollout begins; may be written."""
        return self._by_step(self._states)[self._steps]

    def begin(self) -> None:
        """Continue where the last rollout ended."""
        self._by_step(self._states)[0] = self.memory
        begins = self._by_step(self._begins)
        begins[0] = begins[self._steps]
        begins[1:].zero_()

    def _features(self, observations: torch.Tensor) -> torch.Tensor:
        observations = self._policy.without_masks(observations)
        if self._channels_last:
            inputs = self._policy.inputs.make(len(observations), torch.float32, self._device)
            self._policy.inputs.write(observations.contiguous(), inputs)
        else:
            inputs = self._policy.inputs.of(observations)
        with torch.autocast(self._device.type, self._precision, enabled=self._precision != torch.float32):
            features: torch.Tensor = self._policy.body(inputs)
        return features.to(torch.float32)

    @torch.no_grad()
    def forward(self, t: int, observations: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (n, width) and values (n,) of the observations of turn `t`, without a gradient."""
        self._observations[t] = observations
        states = self._states[t]
        next_turn = t + self._groups
        features, self._states[next_turn] = self._policy.remember(self._features(observations), states)
        outputs, self._values[t] = self._policy.judge(features)
        self._outputs[t] = self._policy.allowed(outputs, observations)
        return self._outputs[t], self._values[t]

    def restart(self, t: int, ended: torch.Tensor) -> None:
        """Forget all before turn `t` where an episode begins with it: `ended` is (n,), bool."""
        self._begins[t, :, 0] = ended
        self._states[t].masked_fill_(ended[:, None], 0)

    @torch.no_grad()
    def value(self, t: int, ended: torch.Tensor, observations: torch.Tensor) -> torch.Tensor:
        """Return the values of the final observations of the episodes that have `ended` (n,), bool, before turn `t`.

        Call this before `restart`.
        """
        features, _ = self._policy.remember(self._features(observations), self._states[t, ended])
        return self._policy.judge(features)[1]

    def taken(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (T, N, width) and the values (T, N) as they were in the rollout."""
        return self._by_step(self._outputs)[: self._steps], self._by_step(self._values)[: self._steps]

    @property
    def last_values(self) -> torch.Tensor:
        """Values (N,) of what follows the last step."""
        return self._by_step(self._values)[self._steps]

    def replay(self) -> tuple[torch.Tensor, torch.Tensor]:
        rows = torch.arange(self._steps * self._count, device=self._device).view(self._steps, self._count)
        return self.evaluate(*self.seen, rows)

    @cached_property
    def seen(self) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Observations, the recurrent states before them, and where episodes begin: views of T + 1 steps or more."""
        return self._by_step(self._observations), self._by_step(self._states), self._by_step(self._begins)

    @property
    def buffers(self) -> dict[str, torch.Tensor]:
        """All that the passes of a rollout have left, by turns."""
        names = "observations", "states", "begins", "outputs", "values"
        return {name: getattr(self, f"_{name}") for name in names}

    def evaluate(
        self, observations: torch.Tensor, states: torch.Tensor, begins: torch.Tensor, rows: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (..., width) and the values (...) of some rows, with a gradient.

        Args:
            observations: The observations (S, N, ...), as in `seen`.
            states: The recurrent states before them.
            begins: Where episodes begin.
            rows: Indices (...) among the S * N. With a core, each column of (L, n) is consecutive steps.
        """
        chosen = observations.flatten(0, 1)[rows.flatten()]
        features = self._features(chosen).view(*rows.shape, -1)
        if self._policy.core is not None:
            features = self._remembered(features, states.flatten(0, 1)[rows[0]], begins.flatten(0, 1)[rows])
        outputs, values = self._policy.judge(features.flatten(0, -2))
        return self._policy.allowed(outputs, chosen).view(*rows.shape, -1), values.view(rows.shape)

    def estimate_values(self, observations: torch.Tensor, states: torch.Tensor, begins: torch.Tensor) -> torch.Tensor:
        """Return the values (S, N) of all rows of tensors like `seen`. A core is unrolled from the first state."""
        parts = torch.split(observations.flatten(0, 1), ROWS_AT_ONCE)
        features = torch.cat([self._features(part) for part in parts]).view(*observations.shape[:2], -1)
        if self._policy.core is not None:
            features = self._remembered(features, states[0], begins)
        return self._policy.judge(features.flatten(0, 1))[1].contiguous().view(features.shape[:2])

    def _remembered(self, features: torch.Tensor, state: torch.Tensor, begins: torch.Tensor) -> torch.Tensor:
        """Pass the features (T, n, F) of some simulators through the core, step by step."""
        outputs = []
        for t, step in enumerate(features):
            if t:
                state = state * (1 - begins[t])
            step, state = self._policy.remember(step, state)
            outputs.append(step)
        return torch.stack(outputs)
