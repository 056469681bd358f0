"""What cannot wait for the end of a long update: heartbeats, requests to stop, checkpoints and metrics. Local.

The loop attends to these between two parts of an update. A thread does so while the loop is away in one long call (see
`handover`). A simulator that holds the GIL stops that thread too. Its rank then tells the others to expect silence, and
checkpoints between steps.
"""

from __future__ import annotations

import math
import threading

from gala_mpi import _native
from gala_mpi.gossip.membership.shared_rows import FLAGS
from gala_mpi.gossip.membership.table import MAY_BLOCK
from gala_mpi.mpi.threads import join_fully
from gala_mpi.mpi.window import may_call_from_threads
from gala_mpi.settings import ExchangeConfig, TrainConfig
from gala_mpi.train.callbacks.base import Dispatcher
from gala_mpi.train.control.saving import Saver
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.control.tally import Tally
from gala_mpi.train.coordination.handover import LOOK_EVERY_S
from gala_mpi.train.rank import Rank
from gala_mpi.user_code import PROGRESS

# For this long an update is not abandoned by an algorithm that cannot keep its steps, nor checkpointed half learned.
FINISH_WITHIN_S = 10.0
LONG_UPDATE_S = 0.5


def longest_step_s(config: TrainConfig) -> float:
    """For how long a rank within one call counts as alive. A lowered neighbour timeout finds hangs sooner."""
    timeout_s, step_s = config.exchange.neighbour_timeout_s, config.environment.simulator_timeout_s
    return step_s if timeout_s >= ExchangeConfig.neighbour_timeout_s else min(step_s, 10 * timeout_s)


class Heartbeat:
    """Attends from `start` to `close`."""

    def __init__(self, rank: Rank, stopping: Stopping, saver: Saver, events: Dispatcher, tally: Tally) -> None:
        self._rank, self._stopping, self._saver, self._events = rank, stopping, saver, events
        self._run_table, self._handover, self._tally = rank.parts.run_table, rank.handover, tally
        self._timeout_s = rank.config.exchange.neighbour_timeout_s
        self._every_s = min(LOOK_EVERY_S, self._timeout_s / 8)
        self._longest_s = self._run_table.membership.longest_block_s = longest_step_s(rank.config)
        self._abandon_s, self._busy, self._saved_for_stop = math.inf, 0, False
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._stand_in, name="heartbeat", daemon=True)
        self._error: Exception | None = None

    def start(self) -> None:
        """Begin to attend."""
        self._rank.parts.poller.every(min(self._every_s, self._rank.config.record.progress_every_s), self._poll)
        if may_call_from_threads():
            self._thread.start()

    def close(self) -> None:
        """End the thread. The caller has the lock, so the thread is idle."""
        self._ending.set()
        if self._thread.is_alive():
            join_fully(self._thread, self._timeout_s)

    def _poll(self) -> None:
        """The loop's turn."""
        if (error := self._error) is not None:
            self._error = None
            raise error
        PROGRESS.calls += 1
        if self._handover.blocked_s > self._timeout_s / 8:
            self._run_table.membership.mine[FLAGS] |= MAY_BLOCK
        self._attend(may_save=self._handover.waiting or not self._rank.position.learning)
        self._events.emit_directly("on_poll")

    def _stand_in(self) -> None:
        """The thread: attend whenever two looks in a row find the loop in the same absence."""
        handover, absence, calls, since_s = self._handover, -1, -1, 0.0
        while not self._ending.wait(self._every_s):
            handover.looks += 1
            still_away, absence = absence == handover.absences, handover.absences
            if not still_away or calls != PROGRESS.calls:
                calls, since_s = PROGRESS.calls, _native.running_s()
            hangs = _native.running_s() - since_s > self._longest_s
            if still_away and not hangs and handover.lock.acquire(blocking=False):
                try:
                    self._attend(may_save=True)
                except Exception as error:
                    self._error = error
                    return
                finally:
                    handover.lock.release()

    def _attend(self, *, may_save: bool) -> None:
        now_s = self._rank.position.now_s()
        age_s = now_s - self._rank.position.update_began_s
        is_long = age_s >= min(LONG_UPDATE_S, self._timeout_s / 8)
        if is_long and not self._handover.waiting:
            self._run_table.busy[self._rank.setup.comm.rank] += 1
        if is_long:
            self._tally.publish()
        # Not the time limit: a run that cannot keep a rollout, and whose limit is below one, would never advance.
        stops = self._stopping.requested()
        self._run_table.poll()
        self._excuse_the_busy()
        if stops:
            self._abandon_s = min(self._abandon_s, now_s + FINISH_WITHIN_S)
            self._handover.abandon = now_s >= self._abandon_s
        if is_long and may_save:
            # The scheduler may kill this rank before its step ends.
            urgent, self._saved_for_stop = stops and not self._saved_for_stop, stops
            ends_soon = self._rank.position.learning and age_s < FINISH_WITHIN_S
            due = self._rank.checkpointer.due(now_s) and not ends_soon
            if self._saver.behind and (urgent or due):
                self._saver.save(periodic=not urgent)
            # A rank that waits for others is between two steps of its update, or before its mix.
            if not self._rank.position.learning:
                self._saver.sketch_if_due()
            self._saver.flush_if_due()

    def _excuse_the_busy(self) -> None:
        """While some rank works on a long update, those that wait for it send nothing either. They are not lost."""
        membership, before, self._busy = self._run_table.membership, self._busy, int(self._run_table.busy.sum())
        if self._busy == before and not membership.blocked().any():
            return
        for neighbour in self._rank.parts.exchange.in_neighbours:
            if not neighbour.lost and not membership.suspects(neighbour.rank):
                neighbour.silent_s = 0.0
        if self._handover.waiting and not membership.lost.any():
            PROGRESS.calls += 1
