"""Positional calls of the configuration's classes, as each release took them.

Releases have inserted fields in the middle. A class's signature has the order of 0.2.0, which made it public; fields
since then are keyword-only. The types of a call's arguments tell whether it was written for another release.
"""

from __future__ import annotations

import functools
import inspect
import numbers
import os
from collections.abc import Sequence
from pathlib import Path
from types import UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

T = TypeVar("T")

# By class: the fields of each release whose order is not the beginning of today's, the newest first.
RELEASED_ORDERS = {
    "LearnerConfig": (
        "algorithm rollout_steps batch_steps learning_rate learning_rate_scaling learning_rate_max "
        "learning_rate_warmup warmup_from_zero learning_rate_decay critic_rate_factor gamma gamma_warmup gae_lambda "
        "entropy_weight entropy_weight_final value_weight max_grad_norm optimiser rmsprop_alpha rmsprop_epsilon "
        "adam_beta1 adam_beta2 adam_epsilon centre_gradients interleave relay_gradients from_spaces epochs minibatches "
        "clip_range clip_range_scaling clip_range_final kl_penalty action_penalty target_divergence parameter_noise "
        "normalise_observations normalise_rewards centre_rewards variance_floor precision replay_ratio "
        "replay_ratio_max replay_batch replay_mb learning_starts cautious_steps return_steps tau target_entropy",
        "algorithm rollout_steps learning_rate learning_rate_scaling learning_rate_max learning_rate_warmup "
        "learning_rate_decay gamma gae_lambda entropy_weight entropy_weight_final value_weight max_grad_norm optimiser "
        "rmsprop_alpha rmsprop_epsilon adam_beta1 adam_beta2 adam_epsilon centre_gradients epochs minibatches "
        "clip_range clip_range_final target_divergence parameter_noise normalise_observations normalise_rewards "
        "precision",
        "rollout_steps learning_rate learning_rate_scaling learning_rate_warmup learning_rate_decay gamma "
        "entropy_weight value_weight max_grad_norm rmsprop_alpha rmsprop_epsilon precision",
    ),
    "EnvironmentConfig": (
        "env env_kwargs import_ wrapper max_episode_steps simulators simulator_groups workers ranks_per_simulator "
        "frame_skip noop_max episodic_life clip_rewards normalise_frames sticky_actions max_frames simulator_timeout_s",
        "env simulators frame_skip noop_max episodic_life clip_rewards sticky_actions max_frames simulator_timeout_s",
    ),
    "PolicyConfig": ("network hidden activation initial_log_std core core_size",),
    "RecordConfig": (
        "out record_every flush_every_s sketch_every_s sketch_dimension progress_every_s checkpoint_every_s "
        "keep_checkpoints",
    ),
    "TrainConfig": ("run environment learner exchange record",),
}
# What may be given for a type.
ACCEPTED: dict[Any, Any] = {int: numbers.Integral, float: numbers.Real, tuple: tuple | list, Path: str | os.PathLike}


def takes_released_orders(cls: type[T]) -> type[T]:
    """Decorates a dataclass of `RELEASED_ORDERS`. A call takes the order that the fewest of its arguments misfit."""
    initialise = cls.__init__
    parameters = list(inspect.signature(initialise).parameters.values())[1:]
    own = [one.name for one in parameters if one.kind is one.POSITIONAL_OR_KEYWORD]
    orders = [own, *(order.split() for order in RELEASED_ORDERS[cls.__name__])]

    @functools.wraps(initialise)
    def by_order(self: T, *args: Any, **keywords: Any) -> None:
        possible = [one for one in orders if len(one) >= len(args)]
        if not args or not possible:
            initialise(self, *args, **keywords)
            return
        hints = get_type_hints(cls)
        # Keywords only break ties. Else a field that is given twice would move arguments to other fields.
        order = min(possible, key=lambda one: (_misfits(hints, args, one), not keywords.keys() <= {*one[len(args) :]}))
        initialise(self, **dict(zip(order, args, strict=False)), **keywords)

    cls.__init__ = by_order  # type: ignore[method-assign, assignment]
    return cls


def _misfits(hints: dict[str, Any], args: Sequence[Any], order: Sequence[str]) -> float:
    return sum(_misfit(value, hints[name]) for name, value in zip(order, args, strict=False))


def _misfit(value: Any, hint: Any) -> float:
    if _fits(value, hint):
        return 0.0
    # A switch may be given as 0 or 1, but a field that takes numbers has the better claim.
    return 0.5 if hint is bool and isinstance(value, numbers.Integral) and value in (0, 1) else 1.0


def _fits(value: Any, hint: Any) -> bool:
    kind = get_origin(hint) or hint
    if kind in (Union, UnionType):
        return any(_fits(value, one) for one in get_args(hint))
    if kind is Literal:
        return isinstance(value, str)
    if isinstance(value, bool):
        return kind is bool
    return isinstance(value, ACCEPTED.get(kind, kind))
