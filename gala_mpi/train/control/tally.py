"""When a rank's steps, episodes and updates are counted, published to the other ranks, and written to its files."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from gala_mpi.envs.environments import Simulators
from gala_mpi.formats import TRANSITIONS
from gala_mpi.learning.algorithms.base import Update
from gala_mpi.runs.recorder import TableFile
from gala_mpi.settings import TrainConfig
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.checkpoints.checkpointer import Checkpointer
from gala_mpi.train.rank import Position, RankDeadlines
from gala_mpi.train.records.journal import Journal
from gala_mpi.train.records.metrics import Metrics
from gala_mpi.train.result import Score

if TYPE_CHECKING:
    from gala_mpi.train.coordination.run_table import RunTable

# Each of about this many last updates may turn out to be the very last, which gets a row.
LAST_UPDATES = 4


class RankRecorder:
    """Keeps a rank's counters and files up to date.

    The heartbeat thread may call `publish`, `sketch_if_due`, `flush` and `flush_if_due`. All else is for the loop.

    Args:
        config: The run's settings.
        ranks: The number of ranks that learn.
        metrics: Makes the rows of the rank's metrics file.
        journal: The rows that other threads have made.
        transitions: The file of the rank's transitions, if it stores them.
        position: The rank's counters.
        simulators: The simulators of training.
        run_table: Gets the steps and episodes, for the other ranks.
        checkpointer: Gets the episodes, to choose the best checkpoint.
        deadlines: The limit on a write.
        stopwatch: Counts the time of recording.

    Attributes:
        scores: The evaluations that this rank has recorded in this segment.
    """

    def __init__(
        self,
        config: TrainConfig,
        ranks: int,
        *,
        metrics: Metrics,
        journal: Journal,
        transitions: TableFile | None,
        position: Position,
        simulators: Simulators,
        run_table: RunTable,
        checkpointer: Checkpointer,
        deadlines: RankDeadlines,
        stopwatch: Stopwatch,
    ) -> None:
        self.metrics = metrics
        self.journal = journal
        self.scores: list[Score] = []
        self._transitions = transitions
        # Transitions are written first, since they cannot be had again.
        self._files = [metrics.file] if transitions is None else [transitions, metrics.file]
        self._position = position
        self._simulators = simulators
        self._run_table = run_table
        self._checkpointer = checkpointer
        self._deadlines = deadlines
        self._stopwatch = stopwatch
        self._settings = config.record
        self._batch = simulators.count * config.learner.rollout_steps
        self._near_the_end = 1 - LAST_UPDATES * ranks * self._batch / config.run.total_steps
        self._row_due = False
        self._last_row_s = -math.inf
        # When the last update ended, if it has no row yet.
        self._unrecorded_s: float | None = None
        self._published_episodes = 0
        self._longest_episode = 0

    def begin_update(self, spent_fraction: float) -> bool:
        """Note that an update begins, and return whether it may get a row, which needs its costly metrics."""
        position = self._position
        now_s = position.now_s()
        # After a long update the next one will be long too.
        is_late = now_s - min(self._last_row_s, position.update_began_s) >= self._settings.flush_every_s
        self._row_due = is_late or (position.update + 1) % self._settings.record_every == 0
        position.update_began_s = now_s
        return self._row_due or spent_fraction >= self._near_the_end

    def count(self, update: Update) -> None:
        """Count a whole update, including the steps and episodes that the algorithm has not reported on the way."""
        position = self._position
        position.count(update.steps - position.under_way, update.episodes[len(position.episodes) :])
        position.update += 1
        position.agent_steps = position.paid_steps
        position.under_way = 0
        position.metrics = update.metrics
        if position.episodes:
            self._publish_episodes()
            self._checkpointer.settle()
            self._run_table.settle()
            self._stopwatch.lap("record")
            position.episodes = []
        self._published_episodes = 0
        self._unrecorded_s = position.now_s()

    def record(self) -> None:
        """Write what is due after an update and its exchange: its row, a sketch and the files."""
        self._unrecorded_s = self._position.now_s()
        if self._row_due:
            self.write_row()
        self.sketch_if_due()
        self.flush_if_due()
        self._stopwatch.lap("record")

    def write_row(self) -> None:
        """Record the last whole update, unless it has its row."""
        if self._unrecorded_s is None:
            return
        self._last_row_s = self._unrecorded_s
        self._unrecorded_s = None
        position = self._position
        self.metrics.note_update(self._last_row_s, position.update, position.agent_steps, position.metrics)

    def publish(self) -> None:
        """Let checkpoints and the other ranks know of the update under way. Short updates do without that."""
        self._run_table.note_steps(self._position.paid_steps)
        self._publish_episodes()

    def sketch_if_due(self) -> None:
        """Sketch the parameters. Long updates seldom end in the same interval on two ranks, so call it within them."""
        position = self._position
        self.metrics.sketch_if_due(position.now_s(), position.update, position.noise)

    def flush_if_due(self) -> None:
        """Take over the journal's rows, and write the files if their interval has passed."""
        self.journal.write(self.metrics.file, self._position.update)
        if self.metrics.file.due:
            with self._deadlines.files():
                self.flush()

    def flush(self) -> None:
        """Write all rows so far, with one of the table `progress`. The caller sets the deadline."""
        self.publish()
        position = self._position
        self.metrics.note_progress(
            position.now_s(),
            position.update + bool(position.under_way),
            position.paid_steps,
            self._run_table.total_steps,
            position.under_way / self._batch,
        )
        self.journal.write(self.metrics.file, position.update)
        for file in self._files:
            file.flush()

    def close(self) -> bool:
        """Close the files, and return whether all rows were written."""
        self._write_episodes()
        self.journal.close(self.metrics.file)
        with self._deadlines.files():
            written = [file.close() for file in self._files]
        return all(written)

    def unwritten_transitions(self) -> int | None:
        """Count the transitions that never reached the disk. Returns None if the run stores none."""
        return None if self._transitions is None else self._transitions.unwritten_rows(TRANSITIONS)

    def _write_episodes(self) -> None:
        while self._position.unrecorded:
            self.metrics.note_episodes(*self._position.unrecorded.popleft())

    def _publish_episodes(self) -> None:
        self._write_episodes()
        episodes = self._position.episodes
        new = [episode for episode in episodes[self._published_episodes :] if not episode.broken]
        self._published_episodes = len(episodes)
        self._longest_episode = max([self._longest_episode, *(episode.length for episode in new)])
        # This is done without new episodes too, since one under way may have become overdue.
        if self._longest_episode:
            overdue = self._simulators.oldest_episode > 2 * self._longest_episode
            self._checkpointer.note_episodes(new, overdue)
            self._run_table.note_episodes(new, overdue)
