"""--eval-every: when a snapshot of the policy is evaluated on new simulators. Local."""

from __future__ import annotations

from gala_mpi.runs.checkpoint import Checkpoint
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.evaluation.evaluator import Evaluator
from gala_mpi.train.evaluation.scorer import Scorer
from gala_mpi.train.rank import Rank


class PeriodicEvaluation(Callback):
    """One evaluation at a time, and one of the final policy."""

    def __init__(self, rank: Rank, evaluator: Evaluator, stopping: Stopping, scorer: Scorer) -> None:
        self._rank = rank
        self._evaluator = evaluator
        self._stopping = stopping
        self._scorer = scorer
        self._every = rank.config.run.eval_every or 1
        learned = rank.origin.total_steps - sum(rank.origin.kept)
        self._period, self._update = learned // self._every, rank.origin.update
        self._snapshot: Checkpoint | None = None
        self._steps = 0

    def on_update(self, state: TrainingState) -> None:
        """Take a finished evaluation, and begin the next if it is due."""
        self._collect(wait=False)
        periods = state.total_steps // self._every - self._period
        if periods > 0 and self._snapshot is None:
            self._begin(state)
            self._collect(wait=False)
        elif periods > 1:
            remedy = "raise --eval-every, or lower --eval-episodes"
            self._scorer.warn_once("--eval-every", f"training outruns evaluation, so some are skipped; {remedy}")

    def on_end(self, state: TrainingState) -> None:
        """A run that was asked to stop waits for no evaluation."""
        if not self._rank.position.broken:
            self._collect(wait=True)
            if state.update > self._update and not self._cancelled():
                self._begin(state)
                self._collect(wait=True)

    def close(self) -> None:
        """Free its simulators."""
        self._evaluator.close()

    def _cancelled(self) -> bool:
        with self._rank.handover.locked():
            return self._stopping.requested()

    def _begin(self, state: TrainingState) -> None:
        self._steps, self._update = state.total_steps, state.update
        self._period = self._steps // self._every
        with self._rank.handover.locked():
            self._snapshot = self._rank.checkpointer.snapshot(state.update, state.agent_steps, state.time_s)
        self._evaluator.submit(self._snapshot.tensors)

    def _collect(self, *, wait: bool) -> None:
        if self._snapshot is not None and (episodes := self._evaluator.result(self._cancelled, wait=wait)):
            snapshot, self._snapshot = self._snapshot, None
            self._scorer.record(snapshot, self._steps, episodes)
