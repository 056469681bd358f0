"""What the trials say against an environment, and what they could not judge."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.spaces import Array, Observations, Space
from gala_mpi.evaluation.check.measuring import TrialEpisode
from gala_mpi.evaluation.check.trials import Trials
from gala_mpi.units import count_of

# Fewer steps prove nothing: a plant may answer late.
LEAST_STEPS = 20
LEAST_EPISODES = 4
# A longer list without names is rather a dump of the state than a choice of sensors, and often has constants.
MOST_SENSORS = 16
# The length of an episode that has no known limit: the horizon of a discount factor of 0.99.
USUAL_HORIZON = 100
MOST_NAMES = 8
MORE_TIME = "raise --time-limit-s"


@dataclass(frozen=True)
class CheckFinding:
    """A warning, or with `is_warning` False a question that stays open."""

    text: str
    is_warning: bool = True


def findings(trials: Trials, step_limit: int) -> list[CheckFinding]:
    """Judge the trials, warnings first. `step_limit` is the most steps that an episode may have, or 0 if unknown."""
    outcomes = trials.meter.outcomes
    if _fail_in_first_step(outcomes):
        text = (
            f"all {len(outcomes):,} episodes terminated in their first step, with the reward "
            f"{outcomes[0].rewards[0]:.4g}; if the plant fails, fix that or narrow the actions' ranges"
        )
        return [CheckFinding(text)]
    unsorted = [*_judge_actions(trials), *_judge_sensors(trials), *_judge_failures(trials, step_limit)]
    return sorted(unsorted, key=lambda finding: not finding.is_warning)


def first_names(names: Iterable[str], total: int) -> str:
    """Join the first few of `total` names."""
    first = [name for _, name in zip(range(MOST_NAMES), names, strict=False)]
    return ", ".join(first) + (f" and {total - len(first):,} more" if total > len(first) else "")


def _fail_in_first_step(outcomes: Sequence[TrialEpisode]) -> bool:
    """Return whether all episodes ended at once with the same cost, which leaves nothing else to judge."""
    if len(outcomes) < LEAST_EPISODES or not all(one.terminated and len(one.rewards) == 1 for one in outcomes):
        return False
    rewards = {one.rewards[0] for one in outcomes}
    return len(rewards) == 1 and rewards.pop() < 0


def _judge_actions(trials: Trials) -> Iterator[CheckFinding]:
    actions = trials.meter.simulators.actions
    if trials.replay.differs_at is not None:
        yield CheckFinding("the effect of actions, which shows only if episodes repeat", is_warning=False)
        return
    without_effect = []
    only_rewarded = []
    unknown = []
    for index, effect in enumerate(trials.effects):
        # An episode of a single step has no observation that an action could change.
        if effect.on_observations or (effect.on_reward and (actions.choices or _has_single_steps(trials))):
            continue
        if effect.steps < LEAST_STEPS:
            unknown.append(index)
        elif effect.on_reward:
            only_rewarded.append(index)
        else:
            without_effect.append(index)
    for indices, problem in (
        (without_effect, "no effect"),
        (only_rewarded, "an effect on the reward, but on no observation"),
    ):
        if indices:
            steps = count_of(min(trials.effects[index].longest for index in indices), "step")
            names = first_names(map(actions.element, indices), len(indices))
            yield CheckFinding(f"{names}: {problem}, in episodes of up to {steps}; check that it reaches the plant")
    if unknown:
        yield CheckFinding(
            f"the effect of {first_names(map(actions.element, unknown), len(unknown))}; {MORE_TIME}", False
        )


def _has_single_steps(trials: Trials) -> bool:
    return all(one.moments[1].ended for one in trials.references)


def constant_columns(trials: Trials) -> Array:
    """Find the places of the observations that never changed, but for pixels and one-hot choices."""
    observed = trials.meter.observed
    return np.flatnonzero((observed.low == observed.high) & _are_numbers(trials.meter.simulators.observations.unmasked))


def _are_numbers(observations: Observations) -> Array:
    parts = zip(observations.parts, one_hot_parts(observations.space), strict=True)
    return np.concatenate([np.full(part.size, part.sides is None and not is_choice) for part, is_choice in parts])


def one_hot_parts(space: Space) -> list[bool]:
    """Return for each part of an observation whether it is a choice."""
    if isinstance(space, spaces.Dict | spaces.Tuple):
        parts = space.values() if isinstance(space, spaces.Dict) else space
        return [is_choice for part in parts for is_choice in one_hot_parts(part)]
    return [not isinstance(space, spaces.Box)]


def _judge_sensors(trials: Trials) -> Iterator[CheckFinding]:
    meter = trials.meter
    observations = meter.simulators.observations.unmasked
    observed = meter.observed
    columns = constant_columns(trials)
    is_blind = bool((observed.low == observed.high).all())
    if not (len(columns) or is_blind):
        return
    # A set point may change only from one episode to the next.
    if len(meter.step_times_s) < LEAST_STEPS or len(meter.seeds) < 2:
        yield CheckFinding(f"whether the constant observations are dead sensors; {MORE_TIME}", is_warning=False)
        return
    during = f"in {count_of(len(meter.step_times_s), 'step')}"
    if is_blind and len(observed.low) > 1:
        yield CheckFinding(f"no observation changed {during}; check that the simulator advances, and reports its state")
    elif not len(columns) or not (
        observations.signals or (observations.dtype.kind == "f" and _are_numbers(observations).sum() <= MOST_SENSORS)
    ):
        return
    elif _fail_at_once(meter.outcomes):
        yield CheckFinding(
            "whether the constant observations are dead sensors: episodes end too soon", is_warning=False
        )
    else:
        names = first_names(
            (f"{observations.element(column)} = {observed.low[column]:g}" for column in columns), len(columns)
        )
        yield CheckFinding(f"{names}: never changed {during}; check for a dead sensor, or leave a constant out")


def _fail_at_once(outcomes: Sequence[TrialEpisode]) -> bool:
    """Return whether the episodes stayed near their start, where a sensor such as a limit switch rightly stays."""
    if any(one.truncated for one in outcomes):
        return False
    lengths = [len(one.rewards) for one in outcomes if one.terminated]
    return bool(lengths) and np.percentile(lengths, 90).item() < LEAST_STEPS


def _judge_failures(trials: Trials, step_limit: int) -> Iterator[CheckFinding]:
    """Compare the episodes that failed with one that would last to the time limit, at the usual reward of a step."""
    outcomes = trials.meter.outcomes
    ongoing = [reward for one in trials.random_outcomes for reward in one.rewards[: -1 if one.terminated else None]]
    if not ongoing:
        return
    usual, good = np.percentile(ongoing, [50, 75])
    # Rewards of both signs, as those of progress, may well sum to more in a longer episode.
    if good >= 0:
        return
    terminated = [one for one in outcomes if one.terminated and not one.failed]
    horizon = _horizon(trials, step_limit)
    lasting = usual * horizon
    failures = [one for one in _failures(terminated, usual) if len(one.rewards) < horizon]
    best = max(failures, key=lambda one: sum(one.rewards), default=None)
    if best is not None and sum(best.rewards) > lasting and best.rewards[-1] > usual * (horizon - len(best.rewards)):
        yield CheckFinding(
            f"failing early pays: an episode that terminated after {count_of(len(best.rewards), 'step')} returned "
            f"{sum(best.rewards):.4g}, while {horizon:,} steps at the median reward give {lasting:.4g}; unless that "
            f"end is the goal, give it a reward below {lasting:.4g}, or add a constant that makes rewards positive"
        )


def _horizon(trials: Trials, step_limit: int) -> int:
    outcomes = trials.meter.outcomes
    truncated = max((len(one.rewards) for one in outcomes if one.truncated), default=0)
    longest = max(len(one.rewards) for one in outcomes)
    return truncated or trials.meter.simulators.chain.step_limit or step_limit or max(longest, USUAL_HORIZON)


def _failures(terminated: Sequence[TrialEpisode], usual: float) -> list[TrialEpisode]:
    """Select the episodes that missed a goal, which gives is_success or a bonus, or is neared with better rewards."""
    others = [one for one in terminated if not one.succeeded and one.rewards[-1] <= 0]
    approaches = [min(one.rewards[-2:]) >= usual for one in others]
    if not others or np.mean(approaches) >= 0.75:
        return []
    return others
