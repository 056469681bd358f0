"""A warning for a run whose mean return, as `episode_means` defines it, falls clearly below its first."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from gala_mpi.runs.trend import LOOK_EVERY, Sample, Trend, standard_deviation, trend
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.train.callbacks.base import Callback

if TYPE_CHECKING:
    from gala_mpi.envs.environments import Episode
    from gala_mpi.settings import TrainConfig
    from gala_mpi.train.callbacks.state import TrainingState
    from gala_mpi.train.coordination.run_table import Overview, RunTable

log = logging.getLogger(__name__)


def episode_deviation(own: Collection[float], of_ranks: Sequence[float], averaged: int) -> float:
    """Estimate the standard deviation of an episode's return.

    It takes the larger of two estimates: from this rank's `own` returns, and from the ranks' means of `averaged`
    episodes in all. In a large job a rank has few episodes, and in any job it may miss a rare outcome.
    """
    return max(standard_deviation(own), standard_deviation(of_ranks) * math.sqrt(averaged / len(of_ranks)))


def remedies(config: TrainConfig) -> str:
    """Say which settings to try against a falling return."""
    return ", or ".join(spec_for(config.learner.algorithm).remedies_for_decline(config))


class DeclineWarning(Callback):
    """Has the logging rank warn once if the mean return falls clearly below its first value.

    After a resume, or a change of that rank, the comparison starts anew.
    """

    def __init__(self, run_table: RunTable) -> None:
        self._run_table = run_table
        self._first: tuple[Overview, float] | None = None
        self._unseen = 0
        self._looks = 0
        self._warned = False

    def on_episode(self, state: TrainingState, episode: Episode) -> None:
        """Note that the mean return has changed."""
        self._unseen += 1

    def on_update(self, state: TrainingState) -> None:
        """Compare with the first mean that could decide anything."""
        if self._warned or self._unseen * state.size < LOOK_EVERY or self._run_table.logging_rank != state.rank:
            return
        if not (now := self._run_table.overview()).decisive:
            return
        self._unseen = 0
        self._looks += 1
        deviation = episode_deviation(*self._run_table.returns(), now.averaged)
        first, first_deviation = self._first = self._first or (now, deviation)
        deviation = max(deviation, first_deviation)
        before = Sample(first.averaged, first.mean_return, deviation)
        after = Sample(now.averaged, now.mean_return, deviation)
        if trend(before, after, looks=self._looks) is Trend.FALLING:
            self._warned = True
            log.warning(
                "the mean return is getting worse: %s, and %s. Unless the environment gets harder by design or the "
                "return recovers, start a new run with %s",
                *(f"{overview.mean_return:.6g} after {overview.agent_steps:,} steps" for overview in (first, now)),
                remedies(state.config),
            )
