"""Operating conditions in training: which simulator has which, and that all fit one policy.

A simulator keeps its condition for the whole job, since another mesh or model is costly to load. The job's simulators
take the conditions of training in turn, by their indices. Those of an evaluation all have the first one, so an
evaluation goes through the conditions by changing its settings.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import check_same_spaces, spaces_of
from gala_mpi.envs.making import MakeEnv, make_simulators
from gala_mpi.envs.seeding import keeping_globals
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig, TrainConfig
from gala_mpi.settings.conditions import Condition
from gala_mpi.units import count_of


def in_condition(config: EnvironmentConfig, condition: Condition) -> EnvironmentConfig:
    """Return the settings under which all simulators have this condition."""
    return replace(config, condition=condition.texts, unseen_condition=())


def compare_spaces(run: TrainConfig, make: MakeEnv) -> None:
    """Make a simulator of each condition in turn. Raises ConfigError if one cannot be made, or has other spaces.

    An unseen condition would otherwise fail only after training. Each stands in the place of the first simulator of
    training, since ranks that share simulators seed their generators only at the resets of the first that they make.
    """
    config = run.environment
    stream = run.run.seed, 0
    kind = kind_of(config)
    conditions = kind.conditions()
    if len(conditions) == 1 or kind.traits.declares_conditions:
        return
    single = replace(config, simulators=1, simulator_groups=1, workers=min(config.workers, 1))
    expected = None
    for condition in conditions:
        try:
            own = in_condition(single, condition)
            with keeping_globals(), contextlib.closing(make_simulators(own, 1, make, stream=stream)) as made:
                expected = expected or spaces_of(made)
                check_same_spaces(made, expected, conditions[0].name)
        except ConfigError as error:
            raise condition.refusal(str(error).removeprefix("--env: ")) from error


def condition_lines(config: EnvironmentConfig, ranks: int) -> list[str]:
    """Return what the start of a run says of its conditions. `ranks` is the number of learning ranks."""
    kind = kind_of(config)
    unseen = [one.name for one in kind.conditions() if one.unseen]
    trained = training_conditions(kind)
    if len(trained) == 1 and not unseen and not config.condition:
        return []
    indices = range(ranks * config.simulators)
    shares = [
        f"{one.name} ({count_of(len(indices[number :: len(trained)]), 'simulator')})"
        for number, one in enumerate(trained)
    ]
    suffix = f"; only for eval: {', '.join(unseen)}" if unseen else ""
    return [f"conditions: {', '.join(shares)}{suffix}"]
