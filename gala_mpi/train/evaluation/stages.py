"""Evaluation that costs no step: the training episodes of all ranks, summed by the stage in which they ended.

Rank 0 remembers its policy at the start of each stage. The sums travel with the ranks' meeting at the end of the run,
so no rank waits for them. They are of this start alone, and not of one before a resume.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.environments import Episode
from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.runs.checkpoint import Checkpoint
from gala_mpi.runs.trend import Sample
from gala_mpi.settings import TrainConfig
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.checkpoints.checkpointer import Checkpointer
from gala_mpi.train.control.stopping import StopRule
from gala_mpi.train.coordination.handover import StateLock
from gala_mpi.train.rank import StartingPoint

STAGES = 10
# A larger snapshot is not kept in memory. Such a run has only the best of its ordinary checkpoints.
LARGEST_BYTES = 2**23


class ReturnStages(Callback):
    """Divides the rest of the budget, or the time limit if that ends sooner, into STAGES equal parts.

    Args:
        config: The run's settings.
        start: The counters from which this segment starts.
        simulators: The number of this rank's simulators, each agent counting as one.
        stop_rule: Knows how much of the budget is spent.
        checkpointer: Takes the snapshots, and keeps the best.
        lock: Is held for a snapshot.

    Attributes:
        earlier_best: The return of the best checkpoint from before a resume, or minus infinity.
    """

    def __init__(
        self,
        config: TrainConfig,
        start: StartingPoint,
        *,
        simulators: int,
        stop_rule: StopRule,
        checkpointer: Checkpointer,
        lock: StateLock,
    ) -> None:
        self._start = start
        self._simulators = simulators
        self._stop_rule = stop_rule
        self._checkpointer = checkpointer
        self._lock = lock
        self._first_fraction = stop_rule.spent_fraction()
        self._stage = 0
        self._first_simulator = checkpointer.identity.rank * config.environment.simulators
        self._sums = np.zeros((STAGES, len(training_conditions(kind_of(config.environment))), 3))
        # The steps of each simulator before each stage.
        self._starts = np.zeros(STAGES)
        self._shortest: Episode | None = None
        self._longest: Episode | None = None
        # Rank 0's policies, by the stage at whose start they were taken.
        self._snapshots: dict[int, Checkpoint] = {}
        self.earlier_best = checkpointer.best_return

    @property
    def sums(self) -> npt.NDArray[np.float64]:
        """This rank's episodes, sum of returns and sum of their squares, for each stage and condition (STAGES, C, 3).

        Short episodes end first. If they earn more, the stages before a long one could end would flatter, and are 0.
        """
        shortest = self._shortest
        longest = self._longest
        if shortest is None or longest is None or shortest.episode_return <= longest.episode_return:
            return self._sums
        is_fair = self._starts >= longest.length - shortest.length
        return self._sums * is_fair[:, None, None]

    def on_start(self, state: TrainingState) -> None:
        """Begin the first stage."""
        self._remember_policy(state)

    def on_episode(self, state: TrainingState, episode: Episode) -> None:
        """Count a whole episode."""
        if episode.broken:
            return
        condition = (self._first_simulator + episode.env_index) % self._sums.shape[1]
        self._sums[self._stage, condition] += 1, episode.episode_return, episode.episode_return**2
        if self._shortest is None or episode.length < self._shortest.length:
            self._shortest = episode
        if self._longest is None or episode.length > self._longest.length:
            self._longest = episode

    def on_update(self, state: TrainingState) -> None:
        """Begin another stage, if one is due."""
        of_steps = (self._stop_rule.spent_fraction() - self._first_fraction) / max(1 - self._first_fraction, 1e-12)
        of_time = (state.time_s - self._start.time_s) / (state.config.run.time_limit_s or math.inf)
        stage = int(STAGES * max(of_steps, of_time))
        if self._stage < stage < STAGES:
            self._stage = stage
            self._starts[stage] = (state.agent_steps - self._start.agent_steps) / self._simulators
            self._remember_policy(state)

    def keep_policy(self, best: Sample) -> int | None:
        """Offer the policy of a stage as the best checkpoint. Returns the run's steps at that time, if it is known."""
        # A long update of rank 0 may have spanned the start of that stage.
        earlier = [stage for stage in self._snapshots if stage <= best.index]
        if not earlier:
            return None
        snapshot = self._snapshots[max(earlier)]
        self._checkpointer.keep_if_best(snapshot, best.mean)
        return snapshot.facts.total_steps

    def _remember_policy(self, state: TrainingState) -> None:
        if state.rank or state.config.run.eval_every is not None:
            return
        with self._lock.held():
            snapshot = self._checkpointer.snapshot(state.update, state.agent_steps, state.time_s)
        if sum(tensor.nbytes for tensor in snapshot.tensors.values()) <= LARGEST_BYTES:
            self._snapshots[self._stage] = snapshot
