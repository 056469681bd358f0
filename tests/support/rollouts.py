"""Rollouts that are written out by hand."""

from __future__ import annotations

import torch
from policies import mlp

from gala_mpi.learning.rollout.engines import Recomputation
from gala_mpi.learning.rollout.steps import Rollout


def rollout_of(
    rewards: list[list[float]],
    terminated: list[list[bool]],
    truncated: list[list[bool]],
    truncated_values: list[list[float]],
    last_values: list[float],
    valid: list[list[bool]] | None = None,
) -> Rollout:
    shape = torch.tensor(rewards).shape
    zeros = torch.zeros(shape)
    return Rollout(
        evaluate=lambda: (zeros.clone(), zeros.clone(), zeros.clone()),
        is_last=lambda: True,
        rewards=torch.tensor(rewards),
        terminated=torch.tensor(terminated),
        truncated=torch.tensor(truncated),
        valid=torch.ones(shape, dtype=torch.bool) if valid is None else torch.tensor(valid),
        truncated_values=torch.tensor(truncated_values),
        last_values=torch.tensor(last_values),
        episodes=[],
        engine=Recomputation(mlp(1, (1,), 2, torch.Generator()), 1, 1, (1,), torch.float32),
    )
