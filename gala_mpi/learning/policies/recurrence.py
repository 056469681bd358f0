"""Recurrent cores: what a policy remembers of an episode, between the body and the heads of its networks."""

from __future__ import annotations

from typing import Literal

import torch
from torch import nn

Kind = Literal["gru", "lstm"]


class Core(nn.Module):
    """A GRU or an LSTM cell: features (N, inputs) and states (N, state_size) to features (N, size) and new states.

    A state of zeros is that of an episode that begins. Weights are orthogonal, drawn from `generator`, biases zero.
    """

    def __init__(self, kind: Kind, inputs: int, size: int, generator: torch.Generator) -> None:
        super().__init__()
        self.size = size
        self.cell: nn.GRUCell | nn.LSTMCell
        self.cell = nn.GRUCell(inputs, size) if kind == "gru" else nn.LSTMCell(inputs, size)
        self.state_size = size if kind == "gru" else 2 * size
        for name, parameter in self.cell.named_parameters():
            if name.startswith("weight"):
                # Each gate has a matrix of its own, one below the other.
                for gate in torch.split(parameter.data, size):
                    nn.init.orthogonal_(gate, generator=generator)
            else:
                nn.init.zeros_(parameter)

    def forward(self, features: torch.Tensor, state: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Take one step, and return the features and the new states."""
        if isinstance(self.cell, nn.GRUCell):
            hidden = self.cell(features, state)
            return hidden, hidden
        hidden, memory = self.cell(features, tuple(torch.split(state, self.size, 1)))
        return hidden, torch.cat((hidden, memory), 1)
