"""The defaults that depend on an environment's spaces."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import pairwise
from typing import Any

from gymnasium import spaces

from gala_mpi.envs.spaces import LEAST_SIDE, Actions, Observations, Part, Space
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.derive import SHORT_LAMBDA, default_lambda
from gala_mpi.settings.policy import MLP

# The presets' learning rates suit hidden layers of this width. Adam moves a unit in proportion to its inputs.
REFERENCE_WIDTH = 64
# What a convolutional or custom network counts as.
LARGE_WIDTH = 256
DISCRETE_ENTROPY_WEIGHT = 0.01
DENSE_EPOCHS = 12
DENSE_MINIBATCHES = 8
# The largest ratio of a board's sides.
LONGEST_BOARD = 1.5
# With more inputs than these an actor fits the noise of its advantages. It slows in proportion, up to a limit.
FEW_INPUTS = 16
MOST_SLOWING = 4
# The weights of actor and critic together. With more, a full relay group reads over 12 MB per rank and step.
MOST_RELAYED_WEIGHTS = 100_000


def check_spaces(config: TrainConfig, observations: Observations, actions: Actions) -> None:
    """Raise ConfigError for spaces that the algorithm cannot serve."""
    # The others serve all spaces, and need not import torch to say so.
    if spec_for(config.learner.algorithm).off_policy:
        from gala_mpi.learning.algorithms.base import algorithm_class

        algorithm_class(config.learner.algorithm).check_spaces(config, observations, actions)


def for_spaces(config: TrainConfig, observations: Observations, actions: Actions) -> TrainConfig:
    """Choose the settings that `from_spaces` names, and empty that list."""
    policy = config.policy
    learner = config.learner
    is_new = config.run.resume is None and config.run.init_from is None
    if is_new and policy.network == "auto" and any(map(_may_be_misread, observations.parts)):
        policy = replace(policy, network=MLP)
    custom = ":" in policy.network
    images = any(part.sides is not None for part in observations.parts)
    # Most pixels of boolean planes are rarely set. On many ranks a dense network learns little from them as they are.
    dense_planes = images and policy.network == MLP
    hidden = spec_for(learner.algorithm).hidden_widths(policy)
    width = max(*hidden, REFERENCE_WIDTH, 0 if policy.core == "none" else policy.core_size)
    if custom or images:
        width = max(width, LARGE_WIDTH)
    # One-hot codes are well scaled as they are, and a custom network may read its inputs as indices.
    plain = custom or not len(observations.numbers) or (_is_discrete(observations.space) and not dense_planes)
    two_networks = policy.core == "none" and not (custom or images)
    # More minibatches would shorten a core's sequences, and classic PPO may not be able to fill them.
    cheap_steps = learner.interleave and two_networks
    weights = 2 * sum(map(math.prod, pairwise((math.prod(observations.shape), *policy.hidden))))
    slowing = 1.0
    if two_networks and not plain and {"learning_rate", "critic_rate_factor"} <= set(learner.from_spaces):
        slowing = min(max(len(observations.numbers) / FEW_INPUTS, 1), MOST_SLOWING)
    # Another value is the user's own, or has been raised before.
    is_presets_lambda = learner.gae_lambda == SHORT_LAMBDA
    chosen: dict[str, Any] = {
        "learning_rate": learner.learning_rate * REFERENCE_WIDTH / width / slowing,
        "critic_rate_factor": learner.critic_rate_factor * slowing if two_networks else 1.0,
        "entropy_weight": DISCRETE_ENTROPY_WEIGHT if actions.choices else 0.0,
        "normalise_observations": not plain,
        "relay_gradients": cheap_steps and weights <= MOST_RELAYED_WEIGHTS,
        "epochs": DENSE_EPOCHS if cheap_steps else learner.epochs,
        "minibatches": DENSE_MINIBATCHES if cheap_steps else learner.minibatches,
        "gae_lambda": default_lambda(config.run.total_steps) if is_presets_lambda else learner.gae_lambda,
    }
    named = {name: chosen[name] for name in learner.from_spaces}
    return replace(config, policy=policy, learner=replace(learner, from_spaces=(), **named))


def _may_be_misread(part: Part) -> bool:
    """Return whether an image may be a board with more planes than rows, so that convolutions would run along those."""
    if part.sides is None or len(part.shape) != 3:
        return False
    channels = part.channels_first[0]
    middle = part.shape[1]
    outer_side = part.size // (channels * middle)

    def elongation(side: int) -> float:
        return max(side / middle, middle / side)

    return channels >= LEAST_SIDE and elongation(channels) < min(elongation(outer_side), LONGEST_BOARD)


def _is_discrete(space: Space) -> bool:
    if isinstance(space, spaces.Dict | spaces.Tuple):
        return all(map(_is_discrete, space.values() if isinstance(space, spaces.Dict) else space))
    return not isinstance(space, spaces.Box) or space.dtype.kind == "b"
