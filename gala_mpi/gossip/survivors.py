"""What keeps those that are left one graph, whoever is gone: lost ranks, and those that have finished.

If the topology without them is not strongly connected, the others are joined by a ring as well: each sends to the next
rank that is there, too. Every rank finds this out for itself, from its table and the topology. For a time their
tables differ; then a message may come from a rank that this one does not expect, and is not taken, or one may be
missing.

An edge of that ring is a mailbox as between nodes, with numbers, checksums and answers (`background`): a slot and a
word for the answer on each rank, in a window of their own. It bears two that write to one slot at once, each of which
takes itself for the one before it: what is torn is not taken, and sent again. Where all ranks share memory the
learner itself carries these messages, else the progress thread.

    word     written by                                     read by
    slot     the rank before, in the ring: stores or a Put  this rank, into a copy
    answer   the rank after it: a store or a Put            this rank

Numbers rise over all ranks that this one sends to, so that the answer of an earlier one is none to a later message. It
may land over the answer to that, which then comes again (see `background`;
tests/support/programs/progress_thread_properties.py turns such edges in any order).

A rank may be dead and not lost yet, and a call of MPI to a dead one may never return (`delivery`). So no rank
turns to another that has given no sign since it was found. What remains is a death while such a sign is on its way.

Whether the others are one graph is found by walking along their edges: the only thing in an exchange whose time grows
with all edges, not with this rank's. It is done when somebody is gone or back, and takes a twentieth of the time at
most.

Growth: a slot and a word in the window, whatever the number of ranks. They are there from the start, used or not:
memory that is asked for only when a rank is lost may not be there then, which would end the process. Beside that three
snapshots for the rank that is sent to, and three copies for the one that is heard. Their memory is given back when the
ring turns to others, but for a message that MPI still holds on its way to a dead rank.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from gala_mpi.gossip.background import BackgroundInbox, BackgroundOutbox, lay_out
from gala_mpi.gossip.delivery import ProgressThread
from gala_mpi.gossip.membership import MembershipTable
from gala_mpi.gossip.membership_rows import HEARTBEAT
from gala_mpi.gossip.topology import Topology, ring_neighbours
from gala_mpi.mpi.room import ask_for_room
from gala_mpi.mpi.window import PAGE_BYTES, Window

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

# The ring is not looked for again during this multiple of the time that it took: 0.2 s each time at 4,096 ranks.
SHARE = 20
log = logging.getLogger(__name__)


class Survivors:
    """This rank's part in that ring. Making and freeing it are collective.

    Raises NoRoomError, on all ranks, if the shared memory of some node has no room for it.
    """

    def __init__(
        self,
        comm: Intracomm,
        progress_thread: ProgressThread,
        topology: Topology,
        nbytes: int,
        membership: MembershipTable,
    ) -> None:
        self._rank = comm.rank
        self._progress_thread = progress_thread
        self._topology = topology
        self._membership = membership
        self._version = membership.version
        self._number = 0
        self._look_again_at_s = 0.0
        # The ring's ranks before and after this one, and their heartbeats when they were found.
        self._due: tuple[int | None, int | None] = None, None
        self._heartbeats: dict[int, int] = {}
        (self._slot,), (self._answer,), total_bytes = lay_out([nbytes], 1)
        self._nbytes = nbytes
        shared = len(set(progress_thread.leaders)) == 1 and not progress_thread.needed
        # A window has a page more than it is asked for.
        ask_for_room(comm, progress_thread.leaders, total_bytes + PAGE_BYTES)
        self._window = Window(comm, total_bytes, shared=shared)
        self._outboxes: dict[int, BackgroundOutbox] = {}
        self._inboxes: dict[int, BackgroundInbox] = {}
        self.outbox: BackgroundOutbox | None = None
        """To the next rank that is there, if it is one that this one does not send to anyway."""
        self.inbox: BackgroundInbox | None = None
        """From the one before, likewise."""
        self.source: int | None = None

    @property
    def share(self) -> float:
        """The share of all ranks that is there, this one included."""
        there = ~self._membership.gone
        return (int(there.sum()) + bool(not there[self._rank])) / len(there)

    @property
    def ranks_are_lost(self) -> bool:
        """Whether some rank is, rather than that all who are gone have finished."""
        return bool(self._membership.lost.any())

    def look(self) -> bool:
        """Follow the membership table, and carry what the progress thread does not; whether the ring has changed."""
        self._progress_thread.carry()
        begin_s = time.monotonic()
        if self._version != self._membership.version and begin_s >= self._look_again_at_s:
            self._version = self._membership.version
            self._due = ring_neighbours(
                self._topology, self._rank, self._membership.gone, self._progress_thread.leaders
            )
            self._heartbeats = {
                rank: self._heartbeats.get(rank, self._heartbeat(rank)) for rank in self._due if rank is not None
            }
            # At the end of a run a rank finishes at nearly each update, and this walks along all edges of those left.
            self._look_again_at_s = time.monotonic() + SHARE * (time.monotonic() - begin_s)
        as_it_is = self.source, None if self.outbox is None else self.outbox.target
        if self._due == as_it_is or any(self._heartbeat(rank) == beat for rank, beat in self._heartbeats.items()):
            return False
        self._turn_to(*self._due)
        return True

    def _heartbeat(self, rank: int) -> int:
        return int(self._membership.rows[rank, HEARTBEAT])

    def _turn_to(self, before: int | None, after: int | None) -> None:
        """Hear the rank `before`, and send to the rank `after`, beside the topology's; None for none."""
        if self.outbox is not None:
            self._number = self.outbox.end()
        self.source = before
        self.inbox = None
        self.outbox = None
        for rank, inbox in self._inboxes.items():
            inbox.heed(rank == before)
        if before is not None:
            if before not in self._inboxes:
                inbox = BackgroundInbox(self._window, before, self._slot, self._answer, self._nbytes)
                # Its sender may have turned to this rank long ago, for a while in which this rank did not hear of it.
                inbox.pass_over()
                self._inboxes[before] = self._progress_thread.add(inbox, before)
            self.inbox = self._inboxes[before]
        if after is not None:
            if after not in self._outboxes:
                outbox = BackgroundOutbox(self._window, after, self._slot, self._answer, self._nbytes)
                self._outboxes[after] = self._progress_thread.add(outbox, after)
            self.outbox = self._outboxes[after]
            self.outbox.begin_at(self._number)
            # Towards the end of a run ranks finish one after another: that is nothing to warn of.
            level = logging.WARNING if self.ranks_are_lost else logging.DEBUG
            log.log(level, "lost or finished ranks have cut the topology: this rank sends to rank %d too", after)

    def free(self) -> None:
        """Free the window. Collective."""
        self._window.free()
