"""The rule of --algorithm auto, with all its thresholds. docs/results/budgets.md has its scores."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from gala_mpi.units import count_of, duration, rounded

PPO = "ppo"
SAC = "sac"
MODEL_BASED = "model-based"
CANDIDATES = (PPO, SAC, MODEL_BASED)

# From here on PPO is chosen. The suite gives it fewer steps only on its two easiest tasks.
PPO_LEAST_STEPS = 20_000
# Up to here SAC does no better than the model-based learner, even if episodes end in falls.
SAC_TOO_FEW_STEPS = 2000
# For a run that names no budget.
BUDGETS = {PPO: 100_000, SAC: 10_000, MODEL_BASED: 2000}
# With less, a job has too few updates.
STEPS_PER_RANK = {PPO: 1000, SAC: 100, MODEL_BASED: 100}
# Steps are cheap if PPO's budget takes at most this long, or at most --time-limit-s.
PATIENCE_S = 300.0

# The candidates in the order of preference.
FOR_MANY_STEPS = (PPO, SAC, MODEL_BASED)
# SAC ends below no control on the film.
FOR_FEW_STEPS = (MODEL_BASED, SAC, PPO)
# SAC balances the suite's double pendulum in every seed, and the model-based learner does not.
FOR_FEW_STEPS_WITH_FALLS = (SAC, MODEL_BASED, PPO)


@dataclass(frozen=True)
class Behaviour:
    """The result of a trial: the time of a step, and whether an episode terminated before its time."""

    step_s: float
    falls: bool


def is_many(steps: int, ranks: int) -> bool:
    """Return whether a budget of `steps` is large enough for PPO on the learning `ranks`."""
    return steps >= max(PPO_LEAST_STEPS, STEPS_PER_RANK[PPO] * ranks)


def budget(algorithm: str, ranks: int) -> int:
    """Return the steps that one of the CANDIDATES gets if the user names none."""
    return max(BUDGETS[algorithm], STEPS_PER_RANK[algorithm] * ranks)


def choose(
    candidates: Collection[str], steps: int | None, ranks: int, behaviour: Behaviour | None, time_limit_s: float | None
) -> tuple[str, str]:
    """Return one of the `candidates`, and the reason.

    Args:
        candidates: The algorithms that the settings and spaces allow.
        steps: The budget, if one is given. It decides without the clock, so a busy machine makes the same choice.
        ranks: The number of learning ranks.
        behaviour: The result of a trial. Without one, steps count as slow, and episodes as free of falls.
        time_limit_s: The run's time limit, if it has one.
    """
    if steps is not None:
        many = is_many(steps, ranks)
        reason = f"the budget is {'large enough' if many else 'too small'} for PPO on {count_of(ranks, 'rank')}"
    elif behaviour is not None:
        needed_s = budget(PPO, ranks) * behaviour.step_s / ranks
        many = needed_s <= (time_limit_s or PATIENCE_S)
        reason = f"at {rounded(1000 * behaviour.step_s)} ms a step, PPO's budget takes {duration(needed_s)}"
    else:
        many = False
        reason = "steps are assumed to be slow"

    if many:
        order = FOR_MANY_STEPS
    elif steps is not None and steps <= SAC_TOO_FEW_STEPS:
        order = FOR_FEW_STEPS
        reason += ", and for SAC"
    elif behaviour is None:
        order = FOR_FEW_STEPS
        reason += ", and the simulator was not tried"
    elif behaviour.falls:
        order = FOR_FEW_STEPS_WITH_FALLS
        reason += ", and episodes terminate early"
    else:
        order = FOR_FEW_STEPS
        reason += ", and no episode terminated early"
    return next(name for name in order if name in candidates), reason
