"""All mailboxes over a directed graph of ranks, with the windows that hold them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol, cast

from gala_mpi.gossip.transport import background
from gala_mpi.gossip.transport.background import BackgroundInbox, BackgroundOutbox
from gala_mpi.gossip.transport.mailbox import Delivery, Inbox, MailboxPlace, Outbox, SharedInbox, SharedOutbox, lay_out
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.mpi.room import ask_for_room
from gala_mpi.mpi.window import PAGE_BYTES, Window

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def gossip_bytes(nbytes: int, inline: int, carried: int) -> int:
    """Return size of the windows of a rank of gossip, for messages of `nbytes`, in bytes.

    By the number of in-neighbours whose messages come inline, and of those that a progress thread carries; and with the
    slot that is for survivors.
    """
    by_progress_thread = background.lay_out([nbytes] * carried, carried)[2] if carried else 0
    return lay_out([nbytes] * inline)[1] + by_progress_thread + background.lay_out([nbytes], 1)[2]


class Graph(Protocol):
    """Who sends to whom, asked for one rank at a time; the same on all ranks. A Topology is one."""

    def in_neighbours(self, rank: int) -> Sequence[int]:
        """Return ranks that send to `rank`, ascending."""

    def out_neighbours(self, rank: int) -> Sequence[int]:
        """Return ranks that `rank` sends to, ascending."""


class Mailboxes:
    """One mailbox of `nbytes` for each edge of the graph. Making and freeing it are collective.

    `inboxes` has this rank's receiving end for each of its in-neighbours, in their order; `outboxes` its sending end
    for each of its out-neighbours, ascending. Those between ranks that share memory lie in a window of their node, all
    others in one over all ranks. A rank computes the places of its own edges alone: from its neighbours' neighbours, so
    that all of it grows with the square of the degree at most, and not with the number of ranks.

    Raises NoRoomError, on all ranks, if some node has not the memory for it.
    """

    def __init__(self, comm: Intracomm, progress_thread: ProgressThread, graph: Graph, nbytes: int) -> None:
        self._rank = comm.rank
        self._nbytes = nbytes
        self._progress_thread = progress_thread
        self._graph = graph
        self._windows: list[Window] = []
        self.inboxes: dict[int, Inbox | BackgroundInbox] = {}
        self.outboxes: dict[int, Delivery] = {}
        near = self._some_are(comm, near=True)
        far = self._some_are(comm, near=False)
        far_bytes = (
            self._background_places(comm.rank)[2] if progress_thread.needed else self._places(comm.rank, near=False)[1]
        )
        # A window has a page more than it is asked for.
        ask_for_room(comm, progress_thread.leaders, self._places(comm.rank, near=True)[1] + far_bytes + 2 * PAGE_BYTES)
        if near:
            node = cast("Intracomm", comm.Split(progress_thread.leaders[comm.rank], comm.rank))
            self._open(node, progress_thread.node_rank, near=True)
            node.Free()
        if far and progress_thread.needed:
            self._open_background(comm)
        elif far:
            self._open(comm, lambda rank: rank, near=False)
        self.inboxes = {source: self.inboxes[source] for source in graph.in_neighbours(comm.rank)}
        self.outboxes = dict(sorted(self.outboxes.items()))
        # An inbox sets its control word: no sender may be there before.
        comm.Barrier()

    def _some_are(self, comm: Intracomm, *, near: bool) -> bool:
        """Return whether any rank has such an edge. Collective."""
        return bool(comm.allreduce(len(self._sources(comm.rank, near=near))))

    def _sources(self, rank: int, *, near: bool) -> list[int]:
        return [
            source for source in self._graph.in_neighbours(rank) if self._progress_thread.near(source, rank) == near
        ]

    def _targets(self, rank: int, *, near: bool) -> list[int]:
        return [
            target for target in self._graph.out_neighbours(rank) if self._progress_thread.near(rank, target) == near
        ]

    def _places(self, rank: int, *, near: bool) -> tuple[dict[int, MailboxPlace], int]:
        """Return the places of a rank's inline mailboxes in its window, by in-neighbour, and the bytes in all."""
        sources = self._sources(rank, near=near)
        places, total_bytes = lay_out([self._nbytes] * len(sources))
        return dict(zip(sources, places, strict=True)), total_bytes

    def _background_places(self, rank: int) -> tuple[dict[int, int], dict[int, int], int]:
        """Return the places of slots and answers in a rank's window, by neighbour, and the bytes in all."""
        sources = self._sources(rank, near=False)
        targets = self._targets(rank, near=False)
        slots, answers, total_bytes = background.lay_out([self._nbytes] * len(sources), len(targets))
        return dict(zip(sources, slots, strict=True)), dict(zip(targets, answers, strict=True)), total_bytes

    def _open(self, comm: Intracomm, number: Callable[[int], int], *, near: bool) -> None:
        """Open the mailboxes that the learner itself writes, in a window over `comm`, where a rank has that
        `number`.
        """
        places, total_bytes = self._places(self._rank, near=near)
        window = Window(comm, total_bytes, shared=near)
        self._windows.append(window)
        inbox, outbox = (SharedInbox, SharedOutbox) if near else (Inbox, Outbox)
        for source, place in places.items():
            self.inboxes[source] = inbox(window, place)
        for target in self._targets(self._rank, near=near):
            self.outboxes[target] = outbox(window, number(target), self._places(target, near=near)[0][self._rank])

    def _open_background(self, comm: Intracomm) -> None:
        """Open the mailboxes that the progress thread carries."""
        slots, answers, total_bytes = self._background_places(self._rank)
        window = Window(comm, total_bytes, targets={*slots, *answers})
        self._windows.append(window)
        for source, slot in slots.items():
            answer = self._background_places(source)[1][self._rank]
            inbox = BackgroundInbox(window, source, slot, answer, self._nbytes)
            self.inboxes[source] = self._progress_thread.add(inbox, source)
        for target, answer in answers.items():
            slot = self._background_places(target)[0][self._rank]
            outbox = BackgroundOutbox(window, target, slot, answer, self._nbytes)
            self.outboxes[target] = self._progress_thread.add(outbox, target)

    def free(self) -> None:
        """Free the windows. Collective; views of messages must be gone."""
        for window in self._windows:
            window.free()
