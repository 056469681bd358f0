"""When a rank writes its rows and checkpoints. Local."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import SupportsFloat

from gala_mpi.train.callbacks.base import Dispatcher
from gala_mpi.train.control.tally import Tally
from gala_mpi.train.rank import STUCK_FILES, Rank
from gala_mpi.train.records.predictions import keep_prediction

# A job that is preempted has half a minute, mostly.
LONGEST_TURN_S = 5.0


class Saver:
    """The heartbeat thread may call `save`, `sketch_if_due` and `flush_if_due`; all else is for the loop."""

    def __init__(self, rank: Rank, events: Dispatcher, tally: Tally) -> None:
        self._rank, self._events, self._position, self._record = rank, events, rank.position, rank.config.record
        self._steps_count = rank.config.interleaves(rank.setup.comm.size) or rank.parts.algorithm.saves_partial_rollout
        self._recorded_s, self._tally = -math.inf, tally
        self._saved_update = self._saved_absences = -1
        self._unrecorded: tuple[float, int, int, Mapping[str, SupportsFloat]] | None = None
        self._unannounced: Path | None = None
        self._callbacks_s = 0.0

    def row_due(self) -> bool:
        """Whether the next update gets a row, asked before it begins. After a long one it will be long too."""
        position, record = self._position, self._record
        late = position.now_s() - min(self._recorded_s, position.update_began_s) >= record.flush_every_s
        return late or (position.update + 1) % record.record_every == 0

    def note_update(self, metrics: Mapping[str, SupportsFloat]) -> None:
        """Keep the row of this update: the last one gets a row, whether that is due or not."""
        self._unrecorded = self._position.now_s(), self._position.update, self._position.agent_steps, metrics

    def write_row(self) -> None:
        """Record the last whole update, unless it has its row."""
        row, self._unrecorded = self._unrecorded, None
        if row is not None:
            self._recorded_s = row[0]
            self._rank.metrics.note_update(*row)

    def after_update(self, *, row_due: bool) -> None:
        """Write what is due: a row, a sketch, the file, a checkpoint."""
        rank, now_s = self._rank, self._position.now_s()
        if row_due:
            self.write_row()
        self.sketch_if_due()
        self.flush_if_due()
        rank.parts.stopwatch.lap("record")
        if rank.checkpointer.due(now_s):
            self.save(periodic=True)
            rank.parts.stopwatch.lap("checkpoint")
        self.announce()

    def sketch_if_due(self) -> None:
        """Also within long updates, whose ends seldom fall into the same interval on two ranks."""
        position = self._position
        self._rank.metrics.sketch_if_due(position.now_s(), position.update, position.noise)

    def flush_if_due(self) -> None:
        """Give the recorder all events, and let it write."""
        self._rank.journal.write(self._position.update)
        if self._rank.recorder.due:
            self._tally.record()
            with self._rank.limit(STUCK_FILES):
                for file in self._rank.files:
                    file.flush()

    @property
    def behind(self) -> bool:
        """Whether the rank may have learned since its last checkpoint, or taken steps that one would keep."""
        if self._position.broken:
            return False
        stepped = self._rank.handover.absences > self._saved_absences
        return self._position.update > self._saved_update or (self._steps_count and stepped)

    def save(self, *, periodic: bool = False) -> None:
        """Write a checkpoint of the run as it is now. `periodic`: for no other reason than that it is due."""
        rank, position = self._rank, self._position
        began_s = position.now_s()
        milestone = not periodic or rank.checkpointer.milestone_due(began_s)
        with rank.limit(STUCK_FILES):
            # A run that goes on from a checkpoint then misses no row before it.
            self._tally.record()
            rank.journal.write(position.update)
            for file in rank.files:
                file.flush()
            now_s = position.now_s()
            path = rank.checkpointer.save(
                position.update, position.agent_steps, now_s, position.noise, milestone=milestone
            )
            if path:
                self._saved_update, self._saved_absences = position.update, rank.handover.absences
                self._unannounced = path
                if milestone:
                    rank.journal.log("checkpoint", f"of update {position.update}")
                if rank.setup.comm.rank == 0 and (prediction := rank.parts.algorithm.prediction):
                    keep_prediction(rank.setup.info, prediction)
        # A callback may copy each checkpoint elsewhere, which is a part of its cost.
        rank.checkpointer.schedule(began_s, position.now_s() - began_s + self._callbacks_s)

    def save_in_turn(self) -> None:
        """The same where all ranks do so at once: one after the other, as nearly as they can without a message."""
        # Of a silence that short nobody makes a lost rank.
        longest_s = min(LONGEST_TURN_S, self._rank.config.exchange.neighbour_timeout_s / 8)
        time.sleep(self._rank.checkpointer.turn_s(longest_s))
        self.save()
        self._rank.parts.stopwatch.lap("checkpoint")
        self.announce()

    def announce(self) -> None:
        """Tell the callbacks of the newest checkpoint, once."""
        path, self._unannounced = self._unannounced, None
        if path is not None:
            began_s = self._position.now_s()
            self._events.emit("on_checkpoint", path)
            self._callbacks_s = self._position.now_s() - began_s
