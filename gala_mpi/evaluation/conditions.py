"""Which operating conditions an evaluation plays, and which of them the policy has not seen. Local."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.evaluation.options import RUN
from gala_mpi.runs.run_folder import trained_config
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition, combined, parse_conditions

log = logging.getLogger(__name__)


def chosen_conditions(
    environment: EnvironmentConfig, run: Path | None, only: Sequence[str], further: Sequence[str]
) -> list[Condition]:
    """The environment's conditions, or `only` some, and `further` ones. Raises ConfigError.

    With a `run`, a condition is unseen unless its training had one of this name and content.
    """
    kind = kind_of(environment)
    known = kind.conditions()
    added = parse_conditions(further, unseen=True)
    for one in added:
        if any(other.name == one.name and not other.unseen for other in known):
            raise one.refusal("a condition of training has this name; choose another")
    by_name = {one.name: one for one in combined(only, further, known)}
    names = [one.name for one in (*(parse_conditions(only) or known), *added)]
    found = [by_name[name] for name in dict.fromkeys(names)]
    for one in found:
        kind.check_condition(one)
    if run is None or (len(found) == 1 and not only):
        return found
    trained = trained_config(run, RUN).environment
    return [replace(one, unseen=not kind.was_trained_in(one, run, trained)) for one in found]


def warn_of_overridden(given: Sequence[str], conditions: Sequence[Condition], environment: EnvironmentConfig) -> None:
    """Name each of the `given` --env-kwargs that has no effect in some of the `conditions`."""
    # A task file's conditions change its keys, and not the arguments.
    for text in () if environment.is_task_file else given:
        key = text.partition("=")[0]
        if names := [one.name for one in conditions if key in one.values]:
            remedy = f"to play that value, give --condition other:{text}"
            log.warning("--env-kwargs: %s is set by the condition %s; %s", key, " and ".join(names), remedy)
