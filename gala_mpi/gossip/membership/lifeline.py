"""The membership table's last resort: news between nodes that the mailboxes of their standbys no longer join.

A node may lose all its standbys, or all its neighbours. So nodes also form a ring: each leader *calls* the leader of
the next node that it hears of, unless a mailbox leads there. While standbys live, nobody calls. Any rank can lead, and
any rank can be called. `news.Callees` says who is.

A call is one Put of all rows behind their checksum. It has no number and no answer: rows may be merged in any order and
any number of times (`shared_rows`), and the next round brings another call.

    word               written by                                        read by
    slot of a rank     whoever calls it: a Put                           that rank, into a copy
    slot of a node     any rank of it that got news by a call: stores    all ranks of the node, into a copy

Nothing orders these words, and several ranks may write them at once. Win_sync makes them visible. The checksum is made
of the reader's copy, so what is torn is dropped (see `background`). It is looked at again until it is whole.

On MPICH over libfabric a call to a dead rank can hang or kill the caller. So a node is cut off if its search hits a
rank that has just died, or if all its neighbours (at distances of 1, 2, 4, ...) die at once.

Growth with N ranks: a slot of 64 N bytes for each rank, and one for each node. A look at both is two loads. A
leader makes one call a round at most, unless it searches. Then it may call all N ranks. But it has only one Put under
way to each, and the search ends when the next node is heard of.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np

from gala_mpi import _native
from gala_mpi.gossip.membership.shared_rows import Rows, merge
from gala_mpi.gossip.transport.background import MailboxEnd
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.mpi.window import WORD_BYTES, Bytes, Window


def sealed(rows: Rows) -> Bytes:
    """Return a copy of rows (N, 8) behind their checksum."""
    payload = rows.reshape(-1).view(np.uint8)
    return np.concatenate([np.array([_native.checksum(payload)], np.uint64).view(np.uint8), payload])


class Slot:
    """One reader's hold of `memory`, into which anybody may write sealed rows at any time."""

    def __init__(self, memory: Bytes) -> None:
        self.memory = memory
        self._checksum = memory[:WORD_BYTES].view(np.uint64)
        self._taken = 0

    def read(self, rows: Rows) -> bool:
        """Bring rows (N, 8) up to date by what is there, if that is whole; whether any row was new."""
        checksum = self._checksum.item()
        if checksum == self._taken:
            return False
        copy = np.empty(rows.nbytes, np.uint8)
        if _native.checked_copy(self.memory[WORD_BYTES:], copy, 0) != checksum:
            return False
        self._taken = checksum
        return merge(rows, copy.view(np.int64).reshape(rows.shape))


class FallbackPut(MailboxEnd):
    """The way to the slot of `target`. The learner appends to `waiting`, and the progress thread alone takes
    from it.
    """

    def __init__(self, window: Window, target: int) -> None:
        super().__init__(window)
        self._target = target
        self.waiting: deque[Bytes] = deque(maxlen=1)
        self._in_flight: Bytes | None = None

    def look(self) -> None:
        """Let go of what the network has."""
        if self.settled():
            self._in_flight = None

    def start(self) -> None:
        """Send what waits, if nothing is under way."""
        if self.wanted and self._in_flight is None and self.waiting:
            self._in_flight = self.waiting.pop()
            self._puts = [self._window.start_put(self._in_flight, self._target, 0)]


class Lifeline:
    """A rank's part in the fallback ring. `window` spans all ranks, and is freed here.

    It and `of_node`, the node's slot, have `call_bytes` each.
    """

    def __init__(self, window: Window, of_node: Bytes, progress_thread: ProgressThread) -> None:
        self._window = window
        self._progress_thread = progress_thread
        self._own = Slot(window.memory(0, len(of_node)))
        self._of_node = Slot(of_node)
        self._calls: dict[int, FallbackPut] = {}
        self._targets: set[int] = set()

    def read(self, rows: Rows) -> None:
        """Bring rows (N, 8) up to date by the Puts to any rank of this node."""
        self._window.sync()
        self._of_node.read(rows)
        if self._own.read(rows):
            self._of_node.memory[:] = sealed(rows)

    def call(self, targets: Sequence[int], rows: Rows) -> None:
        """Send rows (N, 8) to some ranks, and stop sending to all others. It never waits."""
        for target in self._targets.difference(targets):
            self._calls[target].wanted = False
        self._targets = set(targets)
        if not targets:
            return
        message = sealed(rows)
        for target in targets:
            if target not in self._calls:
                self._calls[target] = self._progress_thread.add(FallbackPut(self._window, target), target)
            self._calls[target].waiting.append(message)
            self._calls[target].wanted = True
        self._progress_thread.carry()

    def free(self) -> None:
        """Free the window. Collective."""
        del self._own, self._of_node
        self._window.free()
