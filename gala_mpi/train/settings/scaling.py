"""The scaling rule: a rank's simulators and rollout length, from settings that describe the whole job. All local."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace

from gala_mpi.learning.algorithms.schedule import MOST_RANKS, learning_rate
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.limits import WORKERS
from gala_mpi.settings.sections import DERIVED_FROM
from gala_mpi.units import count_of


def _simulators(config: TrainConfig, wanted: float) -> int:
    """The `wanted` simulators of a rank, rounded up to fill its groups, workers and minibatches."""
    groups, workers = config.environment.simulator_groups, config.environment.workers
    # More workers than a rank may have stand for one per simulator.
    unit = groups * workers if 0 < groups * workers <= WORKERS else groups
    return unit * math.ceil(max(wanted, 1) / unit)


def for_ranks(config: TrainConfig, ranks: int, agents: int = 1) -> TrainConfig:
    """The configuration of each of `ranks` learning ranks, whose simulators have so many `agents`.

    Raises ConfigError if a derived value is out of range.
    """
    environment, learner, sharing = config.environment, config.learner, config.sharing(ranks)
    if environment.total_simulators is not None:
        environment = replace(environment, simulators=_simulators(config, environment.total_simulators / sharing))
    if learner.batch_steps is not None:
        steps = math.ceil(learner.batch_steps / sharing / environment.simulators / agents)
        learner = replace(learner, rollout_steps=max(steps, spec_for(learner.algorithm).shortest_rollout))
    derived = replace(config, environment=environment, learner=learner)
    spec_for(learner.algorithm).check(derived)
    return derived


def overridden(config: TrainConfig, derived: TrainConfig) -> Iterator[str]:
    """Warnings on values for a rank that a preset sets in vain."""
    for name, by in DERIVED_FROM.items():
        section = "learner" if hasattr(config.learner, name) else "environment"
        given, found, default = (getattr(getattr(one, section), name) for one in (config, derived, TrainConfig()))
        if given not in (found, default):
            yield f"the preset's {name} = {given} becomes {found}, as it also sets {by}; delete that to keep {given}"


def _job_steps(config: TrainConfig, ranks: int, agents: int) -> int:
    return ranks * agents * config.environment.simulators * config.learner.rollout_steps


def describe(config: TrainConfig, ranks: int, counted: float, agents: int = 1, group_size: int = 1) -> list[str]:
    """Lines on what each rank does. `counted` is the number of ranks that the learning rate goes by."""
    learner, sharing = config.learner, config.sharing(ranks)
    sizes = f"{sharing} x {config.environment.simulators} x {learner.rollout_steps}" + f", {agents} agents each" * (
        agents > 1
    )
    updates = math.ceil(config.run.total_steps / _job_steps(config, ranks, agents))
    batch = _job_steps(config, sharing, agents)
    # A name of one word is an acronym.
    name = learner.algorithm if "-" in learner.algorithm else learner.algorithm.upper()
    how = [name, f"learning rate {learning_rate(config, counted):.3g}"]
    how += spec_for(learner.algorithm).describe(config, ranks, _job_steps(config, 1, agents))
    how += ["interleaved with gossip"] * config.interleaves(ranks)
    how += [f"gradients relayed among {group_size} ranks of a node"] * (group_size > 1)
    how += [f"entropy weight {learner.entropy_weight:g}"] * ("entropy_weight" in spec_for(learner.algorithm).settings)
    how += ["normalised observations"] * learner.normalise_observations
    return [
        f"batch: {count_of(batch, 'step')} (ranks x simulators x rollout = {sizes}), {count_of(updates, 'update')}",
        f"learner: {', '.join(how)}",
        *spec_for(learner.algorithm).first_lines(config),
    ]


def _smaller_batch(config: TrainConfig, ranks: int, agents: int) -> str | None:
    """What would shrink the batch of a derived configuration, short of very short rollouts."""
    environment, learner = config.environment, config.learner
    if learner.rollout_steps > spec_for(learner.algorithm).shortest_rollout:
        return "lower --rollout-steps" if learner.batch_steps is None else "lower --batch-steps"
    # The job's own settings would fill up a batch that is halved otherwise.
    sharing = config.sharing(ranks)
    batch = ["--batch-steps"] * (2 * (learner.batch_steps or 0) > _job_steps(config, sharing, agents))
    if environment.simulators > _simulators(config, 1):
        flag = "--simulators" if environment.total_simulators is None else "--total-simulators"
        return " and ".join([f"lower {flag}", *batch])
    if sharing == 1:
        return "use fewer ranks" if ranks > 1 else None
    total = ["--total-simulators"] * (2 * (environment.total_simulators or 0) > ranks * environment.simulators)
    return " and ".join(["use fewer ranks", *total, *batch])


def _has_outgrown_its_settings(config: TrainConfig, ranks: int, agents: int) -> bool:
    """Whether the minimum of each rank makes the batch at least twice what the job's settings ask for."""
    learner = config.learner
    asked = learner.batch_steps or (config.environment.total_simulators or math.inf) * agents * learner.rollout_steps
    return _job_steps(config, config.sharing(ranks), agents) >= 2 * asked


def budget_warning(config: TrainConfig, ranks: int, agents: int = 1) -> str | None:
    """What to change if the budget leaves too few updates to learn; None if it leaves enough."""
    spec, steps = spec_for(config.learner.algorithm), _job_steps(config, ranks, agents)
    updates = math.ceil(config.run.total_steps / steps)
    if fault := spec.budget_warning(config, spec.fewest_updates * steps):
        return fault
    if updates < (fewest := spec.fewest_updates):
        fault = f"the budget ends after update {updates}, which may be too early to learn"
    elif updates < (fewest := spec.usual_updates) and _has_outgrown_its_settings(config, ranks, agents):
        fault = f"each rank's minimum raises the batch to {steps:,} steps and leaves {count_of(updates, 'update')}"
        fault += ", which may be too few for a hard task"
    else:
        return None
    remedy = _smaller_batch(config, ranks, agents)
    return f"{fault}: raise --total-steps to at least {fewest * steps}{f', or {remedy}' if remedy else ''}"


def ranks_that_count(config: TrainConfig, ranks: int, effective: Callable[[], float], group_size: int = 1) -> float:
    """The number of ranks by which the learning rate goes. `effective` gives the topology's effective neighbours.

    A relay group counts as one.
    """
    if group_size > 1:
        return min(ranks, MOST_RANKS) / group_size
    exchange, scaling = config.exchange.exchange, config.learner.learning_rate_scaling
    if exchange == "gossip" and scaling == "effective":
        return effective()
    return 1.0 if exchange == "none" else float(ranks)
