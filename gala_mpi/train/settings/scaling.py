"""The scaling rule: a rank's simulators and rollout length, from settings that describe the whole job. All local."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from gala_mpi.config import TrainConfig
from gala_mpi.learning.algorithms.schedule import clip_factor, learning_rate

# Advantages of shorter rollouts would rest on the critic alone. From here on the batch grows with the ranks.
SHORTEST_ROLLOUT = {"ppo": 32, "a2c": 5}
# With fewer updates than these, even the easiest environments are seldom learned.
FEWEST_UPDATES = {"ppo": 25, "a2c": 250}


def _sharing(config: TrainConfig, ranks: int) -> int:
    """The ranks that share one batch."""
    return 1 if config.exchange.exchange == "none" else ranks


def _fewest_simulators(config: TrainConfig) -> float:
    """What a rank needs to fill the minibatches of classic PPO: a whole sequence each, or two steps."""
    learner = config.learner
    if learner.algorithm != "ppo" or learner.interleave:
        return 1
    sequences = 1 if config.policy.core == "none" else learner.minibatches
    return sequences if learner.batch_steps else max(sequences, 2 * learner.minibatches / learner.rollout_steps)


def for_ranks(config: TrainConfig, ranks: int, agents: int = 1) -> TrainConfig:
    """The configuration of each of `ranks` learning ranks, whose simulators have so many `agents`.

    Raises ConfigError if a derived value is out of range.
    """
    environment, learner, sharing = config.environment, config.learner, _sharing(config, ranks)
    if environment.total_simulators is not None:
        unit = environment.simulator_groups * max(environment.workers, 1)
        wanted = max(environment.total_simulators / sharing, _fewest_simulators(config))
        environment = replace(environment, simulators=unit * math.ceil(wanted / unit))
    if learner.batch_steps is not None:
        steps = math.ceil(learner.batch_steps / sharing / environment.simulators / agents)
        learner = replace(learner, rollout_steps=max(steps, SHORTEST_ROLLOUT[learner.algorithm]))
    derived = replace(config, environment=environment, learner=learner)
    derived.check_minibatches()
    return derived


def overridden(config: TrainConfig, derived: TrainConfig) -> Iterator[str]:
    """Warnings on values for a rank that a preset sets in vain."""
    for section, name, by in (
        ("environment", "simulators", "total_simulators"),
        ("learner", "rollout_steps", "batch_steps"),
    ):
        given, found, default = (getattr(getattr(one, section), name) for one in (config, derived, TrainConfig()))
        if given not in (found, default):
            yield f"the preset's {name} = {given} becomes {found}, as it also sets {by}; delete that to keep {given}"


def _job_steps(config: TrainConfig, ranks: int, agents: int) -> int:
    return ranks * agents * config.environment.simulators * config.learner.rollout_steps


def describe(config: TrainConfig, ranks: int, counted: float, agents: int = 1) -> list[str]:
    """Lines on what each rank does. `counted` is the number of ranks that the learning rate goes by."""
    learner, sharing = config.learner, _sharing(config, ranks)
    sizes = f"{sharing} x {config.environment.simulators} x {learner.rollout_steps}" + f", {agents} agents each" * (
        agents > 1
    )
    updates = math.ceil(config.run.total_steps / _job_steps(config, ranks, agents))
    batch = _job_steps(config, sharing, agents)
    how = [learner.algorithm.upper(), f"learning rate {learning_rate(config, counted):.3g}"]
    if learner.algorithm == "ppo":
        rows = max(_job_steps(config, 1, agents) // learner.minibatches, 1)
        how += [f"clip range {learner.clip_range * clip_factor(config, ranks):.2g}"]
        how += [f"{learner.epochs} epochs", f"minibatches of {rows:,} per rank"]
    how += ["interleaved with gossip"] * config.interleaves(ranks)
    how += [f"entropy weight {learner.entropy_weight:g}"]
    how += ["normalised observations"] * learner.normalise_observations
    return [
        f"batch: {batch:,} steps (ranks x simulators x rollout = {sizes}), {updates:,} updates",
        f"learner: {', '.join(how)}",
    ]


def budget_warning(config: TrainConfig, ranks: int, agents: int = 1) -> str | None:
    """What to change if the budget leaves too few updates to learn; None if it leaves enough."""
    learner = config.learner
    steps, fewest = _job_steps(config, ranks, agents), FEWEST_UPDATES[learner.algorithm]
    if (updates := math.ceil(config.run.total_steps / steps)) >= fewest:
        return None
    smaller = "lower --simulators or --rollout-steps"
    if learner.batch_steps is not None and learner.rollout_steps > SHORTEST_ROLLOUT[learner.algorithm]:
        smaller = "lower --batch-steps"
    elif ranks > 1:
        smaller = "use fewer ranks" + (" or --simulators" if config.environment.simulators > 1 else "")
    return (
        f"the budget ends after update {updates}, which may be too early to learn: raise --total-steps to at least "
        f"{fewest * steps}, or {smaller}"
    )
