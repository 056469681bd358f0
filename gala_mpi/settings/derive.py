"""The values that follow from others: defaults that adapt to the job, and a rank's share of the job's sizes."""

from __future__ import annotations

import logging
import math
from dataclasses import replace

from gala_mpi.errors import ConfigError
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.config import TrainConfig
from gala_mpi.settings.limits import WORKERS
from gala_mpi.settings.schema import flat_values, list_settings
from gala_mpi.settings.sections import DERIVED_FROM
from gala_mpi.settings.sourced import FLAG, Sourced

FEWEST_BATCHES = 40
# The share of its own budget that the preset sac spends on its cautious start.
CAUTIOUS_SHARE = 0.75
HISTORY_UNDER_DISTURBANCES = 2
# Beyond this budget the advantages' horizon, 1 / (1 - gae_lambda), grows in proportion, up to a limit. More steps
# average the noise of real rewards away, but not the bias of a critic that sees only part of the state.
SHORT_BUDGET = 60_000
SHORT_LAMBDA = 0.9
MOST_LENGTHENING = 2.5
log = logging.getLogger(__name__)


def derive(settings: Sourced, ranks: int, conditions: int = 1) -> None:
    """Adapt the defaults to the job, and derive each rank's simulators and rollout. Raises ConfigError.

    What `from_spaces` names is left for the time when the simulators exist.

    Args:
        settings: The settings with the flags on top. They are changed in place.
        ranks: The number of learning ranks.
        conditions: The number of operating conditions in training, each of which needs a simulator.
    """
    values = settings.values

    def is_open(*names: str) -> bool:
        return settings.fixed.isdisjoint(names)

    if is_open("action_penalty") and values["action_penalty"] and not values["scale_actions"]:
        # The penalty draws actions towards 0, which may then be one of their bounds, or beyond it.
        settings.assign({"action_penalty": 0.0}, "scale_actions is off")
    if is_open("simulators", "total_simulators") and values["eval_every"] and values["eval_simulators"] == "own":
        settings.override({"simulators": 1}, "eval_simulators is own")
    has_memory = values["history"] or values["action_history"] or values["core"] != "none"
    if is_open("history", "action_history") and values["disturb"] and not has_memory:
        # From a history the policy can infer an episode's delay and gain.
        settings.assign({"history": HISTORY_UNDER_DISTURBANCES}, "default under disturb")
    # A small budget must leave enough updates, and some training at the full discount.
    budget = values["total_steps"]
    largest = {"batch_steps": max(budget // FEWEST_BATCHES, 1), "cautious_steps": int(CAUTIOUS_SHARE * budget)}
    for name, limit in largest.items():
        if is_open(name) and (values[name] or 0) > limit:
            settings.assign({name: limit}, "derived from total_steps")
    _cover_conditions(settings, ranks, conditions)

    config = for_ranks(settings.config, ranks)
    spec_for(config.learner.algorithm).check(config)
    of_rank = flat_values(config)
    for name, total in DERIVED_FROM.items():
        if values[total] is not None:
            # Whoever edits a configuration may overlook the setting for the whole job.
            has_both = settings.sources[name] == settings.sources[total] and values["resume"] is None
            if has_both and values[name] not in (of_rank[name], list_settings(TrainConfig)[name].default):
                message = "the preset's %s = %s becomes %s, as it also sets %s; delete that to keep %s"
                log.warning(message, name, values[name], of_rank[name], total, values[name])
            settings.assign({name: of_rank[name]}, f"derived from {total}")


def _cover_conditions(settings: Sourced, ranks: int, conditions: int) -> None:
    """Give each condition of training a simulator. Raises ConfigError if the user has asked for fewer."""
    config = for_ranks(settings.config, ranks)
    # Ranks that share nothing each need all conditions.
    sharing = config.sharing(ranks)
    present = sharing * config.environment.simulators
    if present >= conditions:
        return
    problem = f"each of the {conditions} conditions of training needs a simulator, but a policy has only {present}"
    if config.environment.total_simulators is None:
        raise ConfigError.because("simulators", f"{problem}; give at least {math.ceil(conditions / sharing)}")
    if settings.sources["total_simulators"] == FLAG:
        raise ConfigError.because("total_simulators", f"{problem}; give at least {conditions}")
    settings.assign({"total_simulators": conditions}, "one for each condition")


def for_ranks(config: TrainConfig, ranks: int, agents: int = 1) -> TrainConfig:
    """Return the configuration of each of the learning `ranks`, where a simulator has `agents` agents.

    Raises ConfigError if a derived value is out of range.
    """
    environment = config.environment
    learner = config.learner
    sharing = config.sharing(ranks)
    if environment.total_simulators is not None:
        environment = replace(environment, simulators=round_simulators(config, environment.total_simulators / sharing))
    if learner.batch_steps is not None:
        steps = math.ceil(learner.batch_steps / sharing / environment.simulators / agents)
        learner = replace(learner, rollout_steps=max(steps, spec_for(learner.algorithm).shortest_rollout))
    return replace(config, environment=environment, learner=learner)


def round_simulators(config: TrainConfig, wanted: float) -> int:
    """Round the `wanted` simulators of a rank up, so that they fill its groups and workers."""
    groups = config.environment.simulator_groups
    workers = groups * config.environment.workers
    # More workers than a rank may have stand for one per simulator.
    unit = workers if 0 < workers <= WORKERS else groups
    return unit * math.ceil(wanted / unit)


def default_lambda(total_steps: int) -> float:
    """Return the default PPO's gae_lambda for a budget."""
    lengthening = min(max(total_steps / SHORT_BUDGET, 1), MOST_LENGTHENING)
    return round(1 - (1 - SHORT_LAMBDA) / lengthening, 6)
