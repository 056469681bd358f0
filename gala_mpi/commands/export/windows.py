"""The windows of --history in torch, for the formats that torch exports. `envs.history` is the reference. Local."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from gala_mpi.envs.finite import LARGEST_OBSERVATION
from gala_mpi.envs.history import History
from gala_mpi.envs.spaces import Array


def action_scaling(history: History) -> tuple[Array, Array]:
    """What is subtracted from continuous actions, and what then divides them, in a window: both (k,), float64."""
    ones = np.ones(history.actions.count)
    centre, half_range = (np.ravel(values) * ones for values in history.actions.scaling or (0, 1))
    return centre, np.where(half_range > 0, half_range, 1)


class Windows(nn.Module):
    """The methods of a `History`, on tensors."""

    def __init__(self, history: History) -> None:
        super().__init__()
        self._layout = history.layout
        actions = history.actions
        self._is_discrete = bool(actions.choices)
        if self._is_discrete:
            # For each column of the one-hot code: the action dimension, and the value that it stands for.
            dimensions = np.repeat(np.arange(actions.count), actions.choices)
            starts = np.broadcast_to(np.ravel(getattr(actions.space, "start", 0)), actions.count)
            choices = np.concatenate([np.arange(count) for count in actions.choices])
            arrays = {"dimensions": dimensions, "choices": starts[dimensions] + choices}
        else:
            arrays = dict(zip(("centre", "unit"), action_scaling(history), strict=True))
        for name, values in arrays.items():
            self.register_buffer(name, torch.from_numpy(values), persistent=False)

    def shown(self, states: torch.Tensor, observations: torch.Tensor) -> torch.Tensor:
        """The windows (N, size) of episodes with these states, which now show `observations` (N, ...)."""
        layout = self._layout
        before = states[:, 1:]
        rows = observations.flatten(1).to(torch.float32)
        changes = (rows - before[:, layout.observation_columns]).clamp(-LARGEST_OBSERVATION, LARGEST_OBSERVATION)
        changes = torch.where(states[:, :1] != 0, changes, 0.0)
        recent = _pushed(changes, before, layout.change_columns)
        return torch.cat([rows, *recent, before[:, layout.action_columns]], 1)

    def after(self, windows: torch.Tensor, taken: torch.Tensor) -> torch.Tensor:
        """The states once the environment has `taken` actions (N, ...) at these windows."""
        columns = self._layout.action_columns
        rows = taken.unsqueeze(-1).flatten(1)
        if self._is_discrete:
            encoded = rows.to(torch.int64)[:, self.get_buffer("dimensions")] == self.get_buffer("choices")
        else:
            encoded = (rows.to(torch.float64) - self.get_buffer("centre")) / self.get_buffer("unit")
        recent = _pushed(encoded.to(torch.float32), windows, columns)
        return torch.cat([torch.ones_like(windows[:, :1]), windows[:, : columns.start], *recent], 1)


def _pushed(newest: torch.Tensor, windows: torch.Tensor, columns: slice) -> list[torch.Tensor]:
    """The parts of these `columns` one step later, if there are any."""
    if columns.start == columns.stop:
        return []
    return [newest, windows[:, columns.start : columns.stop - newest.shape[1]]]
