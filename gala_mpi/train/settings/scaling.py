"""What the size of a job means for learning: its batch, its learning rate, and whether its budget is enough."""

from __future__ import annotations

import math
from collections.abc import Callable

from gala_mpi.learning.algorithms.schedule import MOST_RANKS, learning_rate
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.derive import round_simulators
from gala_mpi.units import count_of


def _job_steps(config: TrainConfig, ranks: int, agents: int) -> int:
    return ranks * agents * config.environment.simulators * config.learner.rollout_steps


def describe(config: TrainConfig, ranks: int, counted: float, agents: int = 1, group_size: int = 1) -> list[str]:
    """Return the lines that open a run's output: its batch, and its learner.

    Args:
        config: The settings of a rank.
        ranks: The number of learning ranks.
        counted: The number of ranks by which the learning rate is scaled.
        agents: The agents of each simulator.
        group_size: The ranks that relay gradients among each other.
    """
    learner = config.learner
    spec = spec_for(learner.algorithm)
    sharing = config.sharing(ranks)
    sizes = f"{sharing} x {config.environment.simulators} x {learner.rollout_steps}"
    if agents > 1:
        sizes += f", {agents} agents each"
    updates = math.ceil(config.run.total_steps / _job_steps(config, ranks, agents))
    batch = _job_steps(config, sharing, agents)

    features = [spec.name, f"learning rate {learning_rate(config, counted):.3g}"]
    features += spec.describe(config, ranks, _job_steps(config, 1, agents))
    if config.interleaves(ranks):
        features.append("interleaved with gossip")
    if group_size > 1:
        features.append(f"gradients relayed among {group_size} ranks of a node")
    if "entropy_weight" in spec.settings:
        features.append(f"entropy weight {learner.entropy_weight:g}")
    if learner.normalise_observations:
        features.append("normalised observations")
    lines = [
        f"batch: {count_of(batch, 'step')} (ranks x simulators x rollout = {sizes}), {count_of(updates, 'update')}",
        f"learner: {', '.join(features)}",
    ]
    # The others have no lines of their own, and a dry run of them need not import torch.
    if spec.off_policy:
        from gala_mpi.learning.algorithms.base import algorithm_class

        lines += algorithm_class(learner.algorithm).first_lines(config)
    return lines


def _smaller_batch(config: TrainConfig, ranks: int, agents: int) -> str | None:
    """Say what would shrink the batch of a derived configuration, short of very short rollouts."""
    environment = config.environment
    learner = config.learner
    if learner.rollout_steps > spec_for(learner.algorithm).shortest_rollout:
        return "lower --rollout-steps" if learner.batch_steps is None else "lower --batch-steps"
    # The job's own settings would fill up a batch that is halved otherwise.
    sharing = config.sharing(ranks)
    batch = ["--batch-steps"] if 2 * (learner.batch_steps or 0) > _job_steps(config, sharing, agents) else []
    if environment.simulators > round_simulators(config, 1):
        flag = "--simulators" if environment.total_simulators is None else "--total-simulators"
        return " and ".join([f"lower {flag}", *batch])
    if sharing == 1:
        return "use fewer ranks" if ranks > 1 else None
    total = ["--total-simulators"] if 2 * (environment.total_simulators or 0) > ranks * environment.simulators else []
    return " and ".join(["use fewer ranks", *total, *batch])


def _has_outgrown_its_settings(config: TrainConfig, ranks: int, agents: int) -> bool:
    """Return whether the minimum of each rank makes the batch at least twice what the job's settings ask for."""
    learner = config.learner
    asked = learner.batch_steps or (config.environment.total_simulators or math.inf) * agents * learner.rollout_steps
    return _job_steps(config, config.sharing(ranks), agents) >= 2 * asked


def budget_warning(config: TrainConfig, ranks: int, agents: int = 1) -> str | None:
    """Return a warning with its remedy if the budget leaves too few updates to learn."""
    spec = spec_for(config.learner.algorithm)
    steps = _job_steps(config, ranks, agents)
    updates = math.ceil(config.run.total_steps / steps)
    if problem := spec.budget_warning(config, spec.fewest_updates * steps):
        return problem
    if updates < (fewest := spec.fewest_updates):
        problem = f"the budget ends after update {updates}, which may be too early to learn"
    elif updates < (fewest := spec.usual_updates) and _has_outgrown_its_settings(config, ranks, agents):
        problem = f"each rank's minimum raises the batch to {steps:,} steps and leaves {count_of(updates, 'update')}"
        problem += ", which may be too few for a hard task"
    else:
        return None
    remedy = _smaller_batch(config, ranks, agents)
    return f"{problem}: raise --total-steps to at least {fewest * steps}{f', or {remedy}' if remedy else ''}"


def ranks_that_count(config: TrainConfig, ranks: int, effective: Callable[[], float], group_size: int = 1) -> float:
    """Return the number of ranks by which the learning rate is scaled.

    Args:
        config: The settings of a rank.
        ranks: The number of learning ranks.
        effective: Computes the topology's effective neighbours.
        group_size: The ranks that relay gradients among each other. They count as one.
    """
    if group_size > 1:
        return min(ranks, MOST_RANKS) / group_size
    exchange = config.exchange.exchange
    if exchange == "gossip" and config.learner.learning_rate_scaling == "effective":
        return effective()
    return 1.0 if exchange == "none" else float(ranks)
