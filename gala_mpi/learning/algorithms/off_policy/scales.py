"""Brings replayed transitions to the networks' scale, by running statistics that go with the parameters. Local.

Critics learn (Q - centre) / unit. The centre is the mean value, given the mean reward and how often episodes terminate.
This changes no policy's rank, and makes the units of rewards irrelevant.
"""

from __future__ import annotations

import math

import numpy as np

from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.learning.algorithms.off_policy import heuristics
from gala_mpi.learning.algorithms.off_policy.replay import Batch
from gala_mpi.learning.policies.normalisation import Normaliser
from gala_mpi.learning.policies.outliers import RewardOutliers
from gala_mpi.learning.policies.reward_centring import fits
from gala_mpi.learning.policies.running_statistics import RunningStatistics

# Rewards that vary by less than this share of their mean count as constant.
ROUNDING = 1e-7
LONGEST_HORIZON = 1e4


class Scales:
    """`moments` (3, 3) are those of the reward, of `terminated`, and of their product."""

    def __init__(self, normaliser: Normaliser, moments: Array, actions: Actions) -> None:
        self._normaliser, self._moments, self._actions = normaliser, moments, actions
        self._inherited: Array | None = None
        self._evidence: Array = np.empty(0)
        self._statistics = RunningStatistics(moments, "relative")
        self.outliers = RewardOutliers(normaliser.warnings)

    def change_environment(self) -> None:
        """Set the statistics aside. They return if the first rewards fit them, as those of a `Normaliser` do."""
        self._inherited = self._moments.copy()
        self._moments[:] = 0
        self.outliers = RewardOutliers(self._normaliser.warnings)

    def count(self, rows: Array, ages: Array) -> None:
        """Take in new transitions (n,), each of which follows so many steps of its episode as `ages` (n,) says."""
        self._normaliser.observe(rows["observation"])
        rewards, ended = self._without_outliers(rows, ages), rows["terminated"]
        if self._inherited is not None:
            self._evidence = np.append(self._evidence[-heuristics.HEURISTICS.rewards_to_judge_statistics :], rewards)
            if len(self._evidence) >= heuristics.HEURISTICS.rewards_to_judge_statistics and self._evidence.any():
                if fits(self._evidence, *self._inherited[:, 0]):
                    self._moments[:] = self._inherited
                self._inherited, self._evidence = None, np.empty(0)
        self._statistics.update(np.column_stack([rewards, ended, rewards * ended]))

    def _without_outliers(self, rows: Array, ages: Array) -> Array:
        own, last = self._statistics, rows["terminated"] | rows["truncated"]
        if self.outliers.unused:
            self.outliers.assume(own.count[:1], own.mean[:1], (own.deviation * ~own.constant)[:1])
        if self.outliers.take(rows["reward"], last, ages):
            own.restart([0, 2])
        return self.outliers.clipped(rows["reward"], last, ages)

    @property
    def terminates(self) -> bool:
        """Whether an episode has ended other than by truncation."""
        return bool(self._moments[1, 1] > 0)

    def observations(self, raw: Array) -> Array:
        """As the networks see them, float32."""
        return self._normaliser.normalise(raw).astype(np.float32, copy=False)

    def of_values(self, gamma: float) -> tuple[float, float]:
        """The centre and the unit."""
        # Rewards of zero fit any unit.
        moments = self._moments if self._inherited is None or self._evidence.any() else self._inherited
        (count, *_), (reward, ended, both), (squares, *_) = moments.tolist()
        centre = reward / max(1 - gamma * (1 - ended), 1 / LONGEST_HORIZON)
        if not heuristics.HEURISTICS.centres_values:
            centre = 0.0
        # A termination forfeits the centre.
        loss = gamma * centre
        variance = squares / max(count, 1e-9) + loss**2 * ended * (1 - ended) - 2 * loss * (both - reward * ended)
        deviation = math.sqrt(max(variance, 0))
        return centre, (
            deviation if deviation > ROUNDING * abs(reward) else abs(reward) or 1.0
        ) / heuristics.HEURISTICS.reward_deviation

    def batch(self, raw: Batch, gamma: float) -> Batch:
        """All in float32."""
        centre, unit = self.of_values(gamma)
        return Batch(
            self.observations(raw.observations),
            self._actions.encode(raw.actions).clip(-1, 1),
            ((raw.rewards - centre * (1 - raw.discounts)) / unit).astype(np.float32),
            raw.discounts.astype(np.float32),
            self.observations(raw.next_observations),
        )
