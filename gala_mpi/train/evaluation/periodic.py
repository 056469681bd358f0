"""--eval-every: when a snapshot of the policy is evaluated, and what becomes of its returns. Local."""

from __future__ import annotations

import logging
from statistics import fmean

from gala_mpi.episode_means import SUCCESS, info_means
from gala_mpi.inference.episodes import PlayedEpisode, shortfalls
from gala_mpi.storage.checkpoint import Checkpoint
from gala_mpi.train.callbacks.base import Callback, Dispatcher
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.evaluation.evaluator import Evaluator
from gala_mpi.train.rank import STUCK_FILES, Rank
from gala_mpi.train.result import Score

log = logging.getLogger(__name__)


class PeriodicEvaluation(Callback):
    """One evaluation at a time, and one of the final policy. Each is recorded, and appended to `scores`."""

    def __init__(
        self, rank: Rank, evaluator: Evaluator, stopping: Stopping, events: Dispatcher, scores: list[Score]
    ) -> None:
        self._rank, self._evaluator, self._stopping, self._events = rank, evaluator, stopping, events
        self._scores, self._every = scores, rank.config.run.eval_every or 1
        learned = rank.origin.total_steps - sum(rank.origin.kept)
        self._period, self._update = learned // self._every, rank.origin.update
        self._snapshot: Checkpoint | None = None
        self._steps, self._warned = 0, set[str]()

    def on_update(self, state: TrainingState) -> None:
        """Take a finished evaluation, and begin the next if it is due."""
        self._collect(wait=False)
        periods = state.total_steps // self._every - self._period
        if periods > 0 and self._snapshot is None:
            self._begin(state)
            self._collect(wait=False)
        elif periods > 1:
            remedy = "raise --eval-every, or lower --eval-episodes"
            self._warn_once("--eval-every", f"training outruns evaluation, so some are skipped; {remedy}")

    def _warn_once(self, subject: str, text: str) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            log.warning("%s", text)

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
            self._record(snapshot, episodes)

    def _record(self, snapshot: Checkpoint, episodes: list[PlayedEpisode]) -> None:
        rank, facts = self._rank, snapshot.facts
        returns, lengths = tuple(one.episode_return for one in episodes), [one.length for one in episodes]
        means = info_means([one.values for one in episodes])
        values = {key: mean.value for key, mean in means.items()}
        if self._scores and SUCCESS in self._scores[-1].values:
            values.setdefault(SUCCESS, 0.0)
        score = Score(self._steps, fmean(returns), returns, values, sum(one.cut for one in episodes))
        for subject, text in shortfalls(episodes):
            self._warn_once(subject, f"evaluation: {text}")
        with rank.handover.locked(), rank.limit(STUCK_FILES):
            rank.metrics.note_evaluation(facts.time_s, facts.update, self._steps, returns, lengths, values)
            rank.checkpointer.keep_if_best(snapshot, score.mean_return)
        self._scores.append(score)
        self._events.emit_directly("on_evaluation", score)
