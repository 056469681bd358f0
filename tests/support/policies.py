"""Policies for tests, of the kinds that most runs have."""

from __future__ import annotations

from collections.abc import Sequence

import gymnasium
import numpy as np
import torch

from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.learning.policies.networks import Policy, make_policy
from gala_mpi.settings import PolicyConfig


def policy_for(
    observations: gymnasium.Space, actions: gymnasium.Space, generator: torch.Generator, **settings: object
) -> Policy:
    """The policy for these spaces, with these settings."""
    config = PolicyConfig(**settings)  # type: ignore[arg-type]
    return make_policy(config, Observations.of(observations), Actions.of(actions), generator)


def atari(actions: int, generator: torch.Generator) -> Policy:
    """One body under both heads, over frames (N, 4, 84, 84)."""
    frames = gymnasium.spaces.Box(0, 255, (4, 84, 84), np.uint8)
    return policy_for(frames, gymnasium.spaces.Discrete(actions), generator)


def mlp(inputs: int, hidden: Sequence[int], actions: int, generator: torch.Generator) -> Policy:
    """Two networks, the actor's and the critic's, over flat observations (N, inputs)."""
    numbers = gymnasium.spaces.Box(-np.inf, np.inf, (inputs,), np.float32)
    made = policy_for(numbers, gymnasium.spaces.Discrete(actions), generator, hidden=tuple(hidden or [1]))
    if hidden:
        return made
    heads = [[torch.nn.Linear(inputs, outputs)] for outputs in (actions, 1)]
    return Policy(made.inputs, [], heads, made.distribution)
