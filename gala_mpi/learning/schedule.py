"""The learning rate for a number of ranks, and settings that change over a run, such as the weight of the entropy."""

import math

from gala_mpi.settings import TrainConfig

REFERENCE_SIMULATORS = 16
# Beyond this many ranks the batch grows instead of being split further, and scaling by the ranks ends.
MOST_RANKS = 64
# At still higher rates even short runs learn less.
MOST_BUDGET_SCALING = 2.5
# A faster critic that sees only its own rank's few trajectories becomes unstable.
MOST_CRITIC_SCALING = 2.0
# The share of the budget, at its end, in which the learning rate falls.
FALLING_SHARE = {"linear": 1.0, "cooldown": 0.2}


def learning_rate(config: TrainConfig, ranks: float, group_size: int = 1) -> float:
    """Return the learning rate of a job, before its warm-up and decay.

    Args:
        config: The settings of a rank.
        ranks: The number of ranks that still take part.
        group_size: The ranks that relay gradients among each other. They count as one.
    """
    learner = config.learner
    scaling, exchange = learner.learning_rate_scaling, config.exchange.exchange
    if scaling == "none":
        return learner.learning_rate
    sharing = 1.0 if exchange == "none" else max(ranks, 1)
    rate = learner.learning_rate
    if learner.learning_rate_budget:
        # A short run is held back by the distance that it covers, and a long one by the noise of its steps.
        rate *= min(math.sqrt(max(learner.learning_rate_budget / config.run.total_steps, 1)), MOST_BUDGET_SCALING)
    if scaling == "ranks":
        sharing = max(min(sharing, MOST_RANKS) / group_size, 1)
    else:
        rate *= math.sqrt(config.environment.simulators * sharing / REFERENCE_SIMULATORS)
    if exchange == "gossip" and scaling != "sqrt":
        # A rank divides its gradient by its own noise. That is sqrt(ranks) times the noise of an all-reduce's gradient.
        rate *= math.sqrt(sharing)
    return min(rate, max(learner.learning_rate_max or math.inf, learner.learning_rate))


def critic_factor(config: TrainConfig, rate: float) -> float:
    """Return the critic's learning rate over the actor's, where the actor's has been scaled to `rate`."""
    factor = config.learner.critic_rate_factor
    return min(factor, max(factor * MOST_CRITIC_SCALING * config.learner.learning_rate / rate, 1))


def is_limited(config: TrainConfig, ranks: int) -> bool:
    """Return whether a lower base rate would give the same scaled ones. False if the relay may decide that."""
    learner = config.learner
    if config.relays(ranks) or "relay_gradients" in learner.from_spaces:
        return False
    rate = learning_rate(config, ranks)
    return critic_factor(config, rate) <= 1 and learner.learning_rate < rate == learner.learning_rate_max


def scheduled(first: float, last: float | None, progress: float) -> float:
    """Interpolate from `first` to `last`, as `progress` in [0, 1] of the budget is spent.

    `last` is kept beyond the budget. If it is None, the value stays `first`.
    """
    if last is None:
        return first
    left = max(1 - progress, 0)
    return first * left + last * (1 - left)


def decayed(rate: float, decay: str, progress: float) -> float:
    """Return what --learning-rate-decay leaves of a rate once `progress` in [0, 1] of the budget is spent.

    The cooldown is that of Hägele et al. (2024), arXiv:2405.18392: constant, then a straight line to zero.
    """
    if decay == "none":
        return rate
    return rate * min(max(1 - progress, 0) / FALLING_SHARE[decay], 1)
