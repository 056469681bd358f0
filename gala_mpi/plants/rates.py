"""A task file's [max_rates], as the settings --max-action-change and --initial-action. Local."""

from __future__ import annotations

import logging
import math
from itertools import cycle
from typing import Any

from gala_mpi.errors import ConfigError
from gala_mpi.plants.task_file import about_task
from gala_mpi.plants.wiring import Task
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.action_changes import UNLIMITED, changes_in_words, same_changes

rates_log = logging.getLogger(__name__)


def limit_settings(task: Task, config: EnvironmentConfig) -> dict[str, Any]:
    """Both settings, if the task or `config` has a limit. Raises ConfigError if they disagree, or it cannot hold."""
    file = task.file
    changes = _changes(task, config.max_action_change)
    if not changes:
        return {}
    initial = tuple(task.initial_action(name) for name in file.actions)
    with about_task(file.path):
        check_limited(task, changes, initial)
    if config.initial_action not in ((), initial):
        values = " ".join(f"{value:g}" for value in initial)
        rates_log.warning("the initial action is %s, as in %s; set it in its [parameters]", values, file.path)
    return {"max_action_change": changes, "initial_action": initial}


def _changes(task: Task, given: tuple[float, ...]) -> tuple[float, ...]:
    file = task.file
    if not file.max_rates:
        return given
    own = tuple(min(file.max_rates.get(name, math.inf) * file.timing.period_s, UNLIMITED) for name in file.actions)
    if given and not same_changes(given, own):
        fault = f"[max_rates] in {file.path} allows {changes_in_words(own)} in a period, but the flag or the run has"
        remedy = "leave out the flag if you gave it; a trained policy needs the [max_rates] that it was trained with"
        raise ConfigError.because("max_action_change", f"{fault} {changes_in_words(given)}; {remedy}")
    return own


def check_limited(task: Task, changes: tuple[float, ...], initial: tuple[float, ...]) -> None:
    """Raise ValueError if the plant, in one of its conditions, would see larger `changes` than the limit allows."""
    for name, change, start in zip(task.file.actions, cycle(changes), cycle(initial), strict=False):
        if change >= UNLIMITED:
            continue
        if task.variables[name].type == "integer":
            raise ValueError(f"{name} is rounded to whole numbers, which would break its rate limit; give it none")
        if name in task.file.random or task.initial_action(name) != start:
            raise ValueError(f"{name} has a rate limit, so it must always start alike; set it in [parameters] alone")
