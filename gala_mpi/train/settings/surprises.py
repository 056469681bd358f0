"""Warnings on settings that change nothing in a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from gala_mpi.envs.kinds.registry import other_kinds
from gala_mpi.learning.algorithms.schedule import is_limited
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import foreign_settings, spec_for
from gala_mpi.settings.schema import flag_name

RMSPROP_SETTINGS = ("rmsprop_alpha", "rmsprop_epsilon")


def unused(given: Mapping[str, Any], config: TrainConfig, ranks: int) -> Iterator[str]:
    """Yield warnings on the `given` settings that change nothing on the learning `ranks`."""
    left = dict(given)
    if given.get("record_transitions") is False and spec_for(config.learner.algorithm).records_transitions(config):
        yield "--no-record-transitions: ignored because a resume refills the replay from them"
    for names, why in _unused_settings(config, ranks):
        if flags := [flag_name(name) for name in names if left.pop(name, False) is not False]:
            yield f"{', '.join(flags)}: ignored because {why}"


def ignored(config: TrainConfig, ranks: int) -> dict[str, str]:
    """Return the settings that change nothing on the learning `ranks`, each with the first reason."""
    reasons = {name: why for names, why in reversed([*_unused_settings(config, ranks)]) for name in names}
    # A cap hides the rate's present value, but a far lower or higher one would count.
    reasons.pop("learning_rate", None)
    return reasons


def _unused_settings(config: TrainConfig, ranks: int) -> Iterator[tuple[tuple[str, ...], str]]:
    policy = config.policy
    learner = config.learner
    spec = spec_for(learner.algorithm)
    yield foreign_settings(learner.algorithm), f"--algorithm is {learner.algorithm}"
    yield RMSPROP_SETTINGS if learner.optimiser == "adam" else spec.adam_settings, f"--optimiser is {learner.optimiser}"
    if learner.learning_rate_scaling == "none":
        yield ("learning_rate_max",), "--learning-rate-scaling is none"
    if is_limited(config, ranks):
        limit = f"the scaled rate is at --learning-rate-max, {learner.learning_rate_max:g}"
        starts_warmup = learner.learning_rate_warmup and not learner.warmup_from_zero
        yield ("learning_rate",), f"{limit}, once its warm-up is over" if starts_warmup else limit
    for kind in other_kinds(config.environment):
        yield kind.own_settings, f"{config.environment.env} is not {kind.title}"
    if config.run.eval_every is None:
        yield ("eval_episodes", "eval_greedy", "eval_simulators"), "--eval-every is not given"
    if config.environment.base_controller is None:
        yield ("max_correction",), "--base-controller is not given"
    if not config.environment.max_action_change:
        yield ("initial_action",), "--max-action-change is not given"
    if policy.core == "none":
        yield ("core_size",), "--core is none"
    if not spec.hidden_widths(policy):
        yield ("hidden", "activation"), f"--network is {policy.network}"
    yield from spec.unused_settings(config, ranks)
