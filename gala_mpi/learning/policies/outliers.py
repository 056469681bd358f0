"""Keeps rare, huge observations and rewards from spoiling the running statistics, which never forget.

A flow solver gives such values after an impulsive start, and before it diverges. Counted in full, one of them shrinks
all usual values to nothing. Each rank judges its own rows before they enter the statistics that ranks merge. What a run
records and stores stays as the environment gave it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.policies.fence import LEAST_EVIDENCE, OutlierBounds, Report
from gala_mpi.learning.policies.running_statistics import RunningStatistics, for_kernels

# Distances beyond the usual range, in widths of it: below and above.
OBSERVATION_REACH = (50, 50)
OBSERVATION_NEAR = (2, 2)
# A large reward may be meant. A clipped penalty still deters, but a bonus must outweigh all the costs of earning it.
REWARD_REACH = (100, 100)
REWARD_NEAR = (5, 1000)
# The last reward may stand for all that the episode would still have earned or cost. The bonus for a goal must
# outweigh the costs of a whole episode many times: MountainCarContinuous pays over 1,000 times the cost of a step.
LAST_REWARD_REACH = (1000, 100_000)
LAST_REWARD_NEAR = (100, 1000)
# Outliers that mostly come in the first steps of an episode are the start's, and not the policy's.
START_STEPS = 10
log = logging.getLogger(__name__)


class Warnings:
    """Names inputs with outliers in the log.

    Args:
        name_of: Gives the name of a column.
        is_first: Gets a short key, and says whether no rank has warned of it yet.
    """

    def __init__(self, name_of: Callable[[int], str], is_first: Callable[[str], bool] = lambda key: True) -> None:
        self._name_of = name_of
        self._is_first_rank = is_first
        self._warned: set[str] = set()
        self.all_bounds: list[OutlierBounds] = []
        """The bounds that report here."""

    def finish(self) -> None:
        """Name the outliers of a run's last steps, which no later step will report."""
        for bounds in self.all_bounds:
            bounds.flush_reports()

    def once(self, key: str, text: str) -> None:
        """Log any other warning, unless some rank has done so under this `key`."""
        if self._is_first(key):
            log.warning("%s", text)

    def _is_first(self, key: str) -> bool:
        first = key not in self._warned and self._is_first_rank(key)
        self._warned.add(key)
        return first

    def of_observations(self, columns: list[int], value: float, low: float, high: float) -> None:
        """Warn of outliers among the observations.

        Args:
            columns: The columns that have outliers.
            value: The farthest value of the first of them.
            low: The lower end of its usual range.
            high: The upper end.
        """
        # One key for all: a spike mostly reaches many sensors, and at different steps on each rank.
        if self._is_first("observations"):
            names = [self._name_of(column) for column in columns[:4]]
            more = f" and {len(columns) - len(names)} more" if len(columns) > len(names) else ""
            others = f" (likewise {', '.join(names[1:])}{more})" if len(names) > 1 else ""
            log.warning(
                "%s has outliers: %.6g, where it is usually from %.6g to %.6g%s. Normalisation leaves them out, and "
                "the policy cannot tell their size; if that matters, compress them in a --wrapper, as by arcsinh",
                *(names[0], value, low, high, others),
            )

    def of_rewards(self, which: str, columns: list[int], value: float, low: float, high: float) -> None:
        """Warn of outliers among the rewards.

        Args:
            which: The rewards' name in the warning.
            columns: Unused, as rewards have only one.
            value: The farthest reward.
            low: The lower end of the usual range.
            high: The upper end.
        """
        if self._is_first("rewards"):
            log.warning(
                "%s has outliers: %.6g, where it is usually from %.6g to %.6g. Learning limits their size, but the "
                "recorded returns have them whole; if they are meant, bring them closer to the other rewards",
                *(which, value, low, high),
            )


class ObservationOutliers:
    """Updates `statistics` with the nearest usual value in place of each outlier."""

    def __init__(self, statistics: RunningStatistics, warnings: Warnings | None = None) -> None:
        self._statistics = statistics
        report = warnings.of_observations if warnings else None
        self._bounds = OutlierBounds(len(statistics.mean), OBSERVATION_REACH, OBSERVATION_NEAR, report)
        if warnings:
            warnings.all_bounds.append(self._bounds)

    def update(self, rows: Array) -> None:
        """Take in the rows (N, n) of a step."""
        bounds = self._bounds
        statistics = self._statistics
        if bounds.unused:
            bounds.assume(statistics.count, statistics.mean, statistics.deviation * ~statistics.constant)
        rows = for_kernels(rows)
        spoiled = bounds.take(rows)
        statistics.update(rows if bounds.outliers(rows) is None else bounds.replaced(rows))
        if spoiled is not None:
            statistics.restart(spoiled, bounds.sample)


class RewardOutliers:
    """Clips rewards for learning. An episode's last reward is judged among those of other episodes' ends.

    All arrays have one shape. `ages` counts the steps of its episode before each reward, and `last` says which rewards
    end theirs.
    """

    def __init__(self, warnings: Warnings | None = None) -> None:
        def report(which: str) -> Report | None:
            return partial(warnings.of_rewards, which) if warnings else None

        self._others = OutlierBounds(1, REWARD_REACH, REWARD_NEAR, report("the reward"))
        # With a slow simulator a rank sees few episodes end.
        of_ends = report("the last reward of an episode")
        self._last = OutlierBounds(1, LAST_REWARD_REACH, LAST_REWARD_NEAR, of_ends, LEAST_EVIDENCE)
        if warnings:
            warnings.all_bounds += self._others, self._last
        # By how many the outliers in the first steps of episodes outnumber the later ones.
        self._start_surplus = 0
        self.found = False
        """Whether there has been an outlier. Until then `clipped` changes nothing."""

    @property
    def unused(self) -> bool:
        """Whether it has been given no reward yet."""
        return self._others.unused and self._last.unused

    def assume(self, count: Array, mean: Array, deviation: Array) -> None:
        """Begin with the range that inherited statistics (1,) of all rewards imply."""
        self._others.assume(count, mean, deviation)

    def take(self, rewards: Array, last: Array, ages: Array) -> bool:
        """Add the rewards (N,) of a step to the history. Returns whether outliers have spoiled statistics of them."""
        spoiled = False
        rewards = rewards.astype(np.float64)[:, None]
        if np.count_nonzero(last):
            self._last.least_width = max(abs(self._others.low[0]), abs(self._others.high[0]))
            ends = rewards[last]
            spoiled = self._last.take(ends) is not None
            self.found |= self._last.outliers(ends) is not None
            rewards = rewards[~last]
            ages = ages[~last]
        if len(rewards):
            spoiled |= self._others.take(rewards) is not None
            if (beyond := self._others.outliers(rewards)) is not None:
                self.found = True
                early = ages[beyond[:, 0]] < START_STEPS
                self._start_surplus += int(early.sum()) - int((~early).sum())
        self.found |= spoiled
        return spoiled

    def clipped(self, rewards: Array, last: Array, ages: Array) -> Array:
        """Return the rewards to learn from."""
        if not self.found:
            return rewards
        others = rewards
        low = self._others.low[0]
        high = self._others.high[0]
        if high > low:
            # Even a bonus that is too rare to dominate keeps this much.
            others = np.clip(rewards, self._others.lower[0], high + REWARD_NEAR[1] * (high - low))
            if self._start_surplus > 0:
                others = np.where(ages < START_STEPS, np.clip(rewards, low, high), others)
        ends = np.clip(rewards, self._last.lower[0], self._last.upper[0])
        return np.where(last, ends, others).astype(rewards.dtype)
