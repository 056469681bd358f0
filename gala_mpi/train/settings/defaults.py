"""Defaults that depend on the environment's spaces, and what an explicit flag does to a derived setting. All local."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from gymnasium import spaces

from gala_mpi.config import TrainConfig
from gala_mpi.config.policy import MLP
from gala_mpi.config.sections import DERIVED_FROM
from gala_mpi.errors import ConfigError
from gala_mpi.learning.envs.spaces import Actions, Observations, Space
from gala_mpi.train.settings.scaling import FEWEST_UPDATES

# The presets' learning rates suit hidden layers of this width. Adam moves a unit in proportion to its inputs.
REFERENCE_WIDTH = 64
# What a convolutional or custom network counts as.
LARGE_WIDTH = 256
DISCRETE_ENTROPY_WEIGHT = 0.01
SCALED_BY = {
    "learning_rate": "learning_rate_scaling",
    "clip_range": "clip_range_scaling",
    "clip_range_final": "clip_range_scaling",
}


def respecting(config: TrainConfig, given: Collection[str], *, built_in: bool) -> TrainConfig:
    """The configuration in which none of the settings `given` on the command line is derived. Raises ConfigError.

    On a `built_in` preset, a given learning rate or clip range is also exempt from scaling with the ranks, and
    the batch shrinks to fit a small budget.
    """
    values = vars(config.environment) | vars(config.learner)
    for of_rank, of_job in DERIVED_FROM.items():
        if of_rank in given and of_job in given and values[of_job] is not None:
            raise ConfigError.because(of_job, f"it determines --{of_rank.replace('_', '-')}; give only one of the two")
    environment = replace(config.environment, total_simulators=None) if "simulators" in given else config.environment
    changes: dict[str, Any] = {"from_spaces": tuple(name for name in config.learner.from_spaces if name not in given)}
    if "rollout_steps" in given:
        changes["batch_steps"] = None
    elif built_in and "batch_steps" not in given and (batch := config.learner.batch_steps):
        changes["batch_steps"] = min(batch, max(config.run.total_steps // FEWEST_UPDATES["ppo"], 1))
    for name, scaling in SCALED_BY.items() if built_in else ():
        if name in given and scaling not in given and getattr(config.learner, scaling) == "ranks":
            changes[scaling] = "none"
    return replace(config, environment=environment, learner=replace(config.learner, **changes))


def for_spaces(config: TrainConfig, observations: Observations, actions: Actions) -> TrainConfig:
    """The configuration with the settings that `from_spaces` names chosen, and that list empty."""
    policy, learner = config.policy, config.learner
    custom, images = ":" in policy.network, any(part.sides is not None for part in observations.parts)
    # Most pixels of boolean planes are rarely set. On many ranks a dense network learns little from them as they are.
    dense_planes = images and policy.network == MLP
    width = max(*policy.hidden, REFERENCE_WIDTH, 0 if policy.core == "none" else policy.core_size)
    if custom or images:
        width = max(width, LARGE_WIDTH)
    # One-hot codes are well scaled as they are, and a custom network may read its inputs as indices.
    plain = custom or not len(observations.numbers) or (_is_discrete(observations.space) and not dense_planes)
    chosen: dict[str, Any] = {
        "learning_rate": learner.learning_rate * REFERENCE_WIDTH / width,
        "entropy_weight": DISCRETE_ENTROPY_WEIGHT if actions.choices else 0.0,
        "normalise_observations": not plain,
    }
    named = {name: chosen[name] for name in learner.from_spaces}
    return replace(config, learner=replace(learner, from_spaces=(), **named))


def _is_discrete(space: Space) -> bool:
    if isinstance(space, spaces.Dict | spaces.Tuple):
        return all(map(_is_discrete, space.values() if isinstance(space, spaces.Dict) else space))
    return not isinstance(space, spaces.Box) or space.dtype.kind == "b"


def for_resuming(preset: TrainConfig, saved: TrainConfig, *, built_in: bool) -> TrainConfig:
    """What a `preset` stands for when a requeued job repeats it for a run with the `saved` configuration.

    A run of classic PPO keeps its settings under a built-in preset that interleaves. What the spaces chose stays.
    """
    if built_in and preset.learner.interleave and not saved.learner.interleave:
        environment = replace(saved.environment, env=preset.environment.env)
        return replace(preset, environment=environment, policy=saved.policy, learner=saved.learner)
    chosen = {name: getattr(saved.learner, name) for name in preset.learner.from_spaces}
    if built_in and "learning_rate" in chosen:
        # The run's rate may have come from a flag, which exempts it from scaling.
        chosen["learning_rate_scaling"] = saved.learner.learning_rate_scaling
    return replace(preset, learner=replace(preset.learner, from_spaces=saved.learner.from_spaces, **chosen))
