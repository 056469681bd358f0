"""Brings replayed transitions to the networks' scale, by running statistics that go with the parameters.

Critics learn (Q - centre) / unit. The centre is the mean value, given the mean reward and how often episodes terminate.
This changes no policy's rank, and makes the units of rewards irrelevant.
"""

from __future__ import annotations

import math

import numpy as np

from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.learning.algorithms.off_policy.heuristics import HEURISTICS
from gala_mpi.learning.algorithms.off_policy.replay import Batch, ends_episode
from gala_mpi.learning.policies.normalisation import Normaliser
from gala_mpi.learning.policies.outliers import RewardOutliers
from gala_mpi.learning.policies.reward_centring import fits
from gala_mpi.learning.policies.running_statistics import RunningStatistics

# The columns of the statistics.
REWARD, TERMINATED, TERMINAL_REWARD = range(3)
SCALE_STATISTICS = 3
# Rewards that vary by less than this share of their mean count as constant.
ROUNDING = 1e-7
# In steps. It keeps the centre finite at a discount of 1.
LONGEST_HORIZON = 1e4


class Scales:
    """Brings replayed transitions to the networks' scale, by running statistics that go with the parameters.

    Critics learn (Q - centre) / unit. The centre is the mean value, given the mean reward and how often episodes
    terminate. This changes no policy's rank, and makes the units of rewards irrelevant. `moments` (3, 3) are the count,
    mean and sum of squares of the reward, of `terminated`, and of their product.
    """

    def __init__(self, normaliser: Normaliser, moments: Array, actions: Actions) -> None:
        self._normaliser = normaliser
        self._moments = moments
        self._actions = actions
        self._statistics = RunningStatistics(moments, "relative")
        self._inherited_moments: Array | None = None
        self._first_rewards: Array = np.empty(0)
        self.outliers = RewardOutliers(normaliser.warnings)

    def change_environment(self) -> None:
        """Set the statistics aside. They return if the first rewards fit them, as those of a `Normaliser` do."""
        self._inherited_moments = self._moments.copy()
        self._moments[:] = 0
        self.outliers = RewardOutliers(self._normaliser.warnings)

    def count(self, rows: Array, ages: Array) -> None:
        """Take in new transitions (n,), with the `ages` (n,) that `ReplayBuffer.add` has given them."""
        self._normaliser.observe(rows["observation"])
        rewards = self._without_outliers(rows, ages)
        if self._inherited_moments is not None:
            self._judge(self._inherited_moments, rewards)
        terminated = rows["terminated"]
        self._statistics.update(np.column_stack([rewards, terminated, rewards * terminated]))

    def _without_outliers(self, rows: Array, ages: Array) -> Array:
        statistics = self._statistics
        if self.outliers.unused:
            deviation = statistics.deviation * ~statistics.constant
            self.outliers.assume(statistics.count[[REWARD]], statistics.mean[[REWARD]], deviation[[REWARD]])
        ends = ends_episode(rows)
        if self.outliers.take(rows["reward"], ends, ages):
            statistics.restart([REWARD, TERMINAL_REWARD])
        return self.outliers.clipped(rows["reward"], ends, ages)

    def _judge(self, inherited: Array, rewards: Array) -> None:
        """Once there are enough rewards, and not all are zero, take the `inherited` moments back or drop them."""
        needed = HEURISTICS.rewards_to_judge_statistics
        self._first_rewards = np.append(self._first_rewards[-needed:], rewards)
        if len(self._first_rewards) < needed or not self._first_rewards.any():
            return
        if fits(self._first_rewards, *inherited[:, REWARD]):
            self._moments[:] = inherited
        self._inherited_moments = None
        self._first_rewards = np.empty(0)

    def observations(self, raw: Array) -> Array:
        """Return observations as the networks see them, in float32."""
        return self._normaliser.normalise(raw).astype(np.float32, copy=False)

    def of_values(self, gamma: float) -> tuple[float, float]:
        """Return the centre and the unit of values at this discount."""
        moments = self._moments
        # Rewards of zero fit any unit.
        if self._inherited_moments is not None and not self._first_rewards.any():
            moments = self._inherited_moments
        counts, means, squares = moments.tolist()
        mean_reward = means[REWARD]
        termination_rate = means[TERMINATED]
        centre = 0.0
        if HEURISTICS.centres_values:
            centre = mean_reward / max(1 - gamma * (1 - termination_rate), 1 / LONGEST_HORIZON)
        # A termination forfeits the centre, so the unit is the deviation of (reward - forfeit * terminated).
        forfeit = gamma * centre
        reward_variance = squares[REWARD] / max(counts[REWARD], 1e-9)
        forfeit_variance = forfeit**2 * termination_rate * (1 - termination_rate)
        covariance = means[TERMINAL_REWARD] - mean_reward * termination_rate
        deviation = math.sqrt(max(reward_variance + forfeit_variance - 2 * forfeit * covariance, 0))
        if not deviation > ROUNDING * abs(mean_reward):
            deviation = abs(mean_reward) or 1.0
        return centre, deviation / HEURISTICS.reward_deviation

    def batch(self, raw: Batch, gamma: float) -> Batch:
        """Return a batch as the networks see it, in float32. Actions are between -1 and 1."""
        centre, unit = self.of_values(gamma)
        return Batch(
            observations=self.observations(raw.observations),
            actions=self._actions.encode(raw.actions).clip(-1, 1),
            rewards=((raw.rewards - centre * (1 - raw.discounts)) / unit).astype(np.float32),
            discounts=raw.discounts.astype(np.float32),
            next_observations=self.observations(raw.next_observations),
        )
