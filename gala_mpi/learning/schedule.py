"""The learning rate for a number of ranks, and settings that change over a run, such as the weight of the entropy."""

import math

from gala_mpi.settings import TrainConfig

REFERENCE_SIMULATORS = 16
# Beyond this many ranks the batch grows instead of being split further, and scaling by the ranks ends.
MOST_RANKS = 64
# A faster critic that sees only its own rank's few trajectories becomes unstable.
MOST_CRITIC_SCALING = 2.0
# The share of the budget, at its end, in which the learning rate falls.
FALLING_SHARE = {"linear": 1.0, "cooldown": 0.2}


def learning_rate(config: TrainConfig, ranks: float) -> float:
    """Return the learning rate of a run in which the given number of `ranks` counts."""
    learner = config.learner
    if learner.learning_rate_scaling == "none":
        return learner.learning_rate
    rate = learner.learning_rate * math.sqrt(config.environment.simulators * ranks / REFERENCE_SIMULATORS)
    if learner.learning_rate_scaling == "ranks":
        optimisers = min(ranks, MOST_RANKS) if config.exchange.exchange == "gossip" else 1.0
        rate = learner.learning_rate * math.sqrt(optimisers)
    if learner.learning_rate_scaling == "linear" and config.exchange.exchange == "gossip":
        # A rank divides its gradient by its own noise. That is sqrt(ranks) times the noise of an all-reduce's gradient.
        rate *= math.sqrt(ranks)
    return min(rate, max(learner.learning_rate_max or math.inf, learner.learning_rate))


def critic_factor(config: TrainConfig, rate: float) -> float:
    """Return the critic's learning rate over the actor's, where the actor's has been scaled to `rate`."""
    factor = config.learner.critic_rate_factor
    return min(factor, max(factor * MOST_CRITIC_SCALING * config.learner.learning_rate / rate, 1))


def is_limited(config: TrainConfig, ranks: int) -> bool:
    """Return whether a lower base rate would give the same scaled ones. False if topology or relay decide that."""
    learner = config.learner
    if learner.learning_rate_scaling == "effective" or config.exchange.exchange == "none" or config.relays(ranks):
        return False
    if "relay_gradients" in learner.from_spaces or critic_factor(config, learning_rate(config, ranks)) > 1:
        return False
    return learner.learning_rate < learning_rate(config, ranks) == learner.learning_rate_max


def rate_of_share(config: TrainConfig, size: int, counted: float, share: float, group_size: int = 1) -> float:
    """Return the learning rate while only some ranks take part.

    Args:
        config: The run's settings.
        size: The number of ranks at the start.
        counted: The most ranks that count towards the rate.
        share: The share of the ranks that still takes part.
        group_size: The ranks of a relay group, which count as one.
    """
    return learning_rate(config, min(max(share * size / group_size, 1), counted))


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
