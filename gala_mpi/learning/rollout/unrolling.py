"""Passes whole sequences through a recurrent core, within which new episodes may begin.

torch's kernels for sequences are several times as fast as a loop over a cell, but cannot clear their state on the way.
So an extra step is put before each episode's first one. Its only input is a flag, whose weights shut the gates, and
the state after it is exactly zero.
"""

from __future__ import annotations

import torch
from torch import nn

from gala_mpi.learning.policies.bodies import Core

# The flag's weight at a gate. Whatever the state adds to it, the sigmoid is 0.
SHUT = -1e9


def unroll(core: Core, features: torch.Tensor, state: torch.Tensor, begins: torch.Tensor) -> torch.Tensor:
    """Return the core's outputs (T, n, size) for n sequences.

    Args:
        core: The core.
        features: Its inputs (T, n, F).
        state: The states (n, state_size) before the first step.
        begins: 1 where an episode begins with a step, else 0, (T, n, 1). `state` accounts for the first step.
    """
    if not features.is_cpu:
        # The number of extra steps is a value, which a CUDA graph cannot read.
        return _step_by_step(core, features, state, begins)
    steps, count, width = features.shape
    extra_steps = begins[..., 0].long().cumsum(0) - begins[0, :, 0].long()
    places = (torch.arange(steps)[:, None] + extra_steps) * count + torch.arange(count)
    length = steps + int(extra_steps[-1].max())
    inputs = features.new_zeros(length * count, width + 1)
    inputs[:, -1] = 1
    inputs = inputs.index_copy(0, places.flatten(), nn.functional.pad(features, (0, 1)).flatten(0, 1))
    outputs = _run_kernel(core, inputs.view(length, count, -1), state[None])
    return outputs.flatten(0, 1).index_select(0, places.flatten()).view(steps, count, -1)


def _run_kernel(core: Core, inputs: torch.Tensor, state: torch.Tensor) -> torch.Tensor:
    """Return the outputs (L, n, size) for inputs (L, n, F + 1) that end with the flag, from states (1, n, ...)."""
    cell = core.cell
    of_flag = torch.full_like(cell.bias_ih, SHUT)
    if isinstance(cell, nn.GRUCell):
        # With both gates shut, the new state is the tanh of the candidate's bias, which the flag must cancel.
        of_flag[2 * core.size :] = -cell.bias_ih[2 * core.size :]
    weights = [torch.column_stack((cell.weight_ih, of_flag)), cell.weight_hh, cell.bias_ih, cell.bias_hh]
    # With biases, one layer, no dropout, whether for training, one direction, and time first.
    options = True, 1, 0.0, torch.is_grad_enabled(), False, False
    if isinstance(cell, nn.GRUCell):
        return torch.gru(inputs, state, weights, *options)[0]
    return torch.lstm(inputs, [part.contiguous() for part in state.chunk(2, -1)], weights, *options)[0]


def _step_by_step(core: Core, features: torch.Tensor, state: torch.Tensor, begins: torch.Tensor) -> torch.Tensor:
    outputs = []
    for t, step in enumerate(features):
        if t:
            state = state * (1 - begins[t])
        step, state = core(step, state)
        outputs.append(step)
    return torch.stack(outputs)
