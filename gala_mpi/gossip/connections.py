"""What connects a rank to the others: progress thread, mailboxes, membership table and the way round lost ranks.

`Gossip` says when to send and to mix; this says by what. All of it is made in one order on all ranks, and freed in the
same.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol, TypeVar, cast

from gala_mpi.gossip.cuda import put_probe
from gala_mpi.gossip.flat import Flat
from gala_mpi.gossip.given import exchange_device
from gala_mpi.gossip.membership.neighbours import InNeighbours
from gala_mpi.gossip.membership.survivors import Survivors
from gala_mpi.gossip.membership.table import MembershipTable
from gala_mpi.gossip.moments import Moments
from gala_mpi.gossip.topology import Topology, make_topology, warning_of
from gala_mpi.gossip.traffic import Traffic
from gala_mpi.gossip.transport.mailboxes import Mailboxes
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.mpi.bounded import BoundedCollectives
from gala_mpi.mpi.room import NoRoomError

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.gossip.parameters import FlatParameters

THROUGH_HOST = "messages to other nodes go through host memory: %s"
log = logging.getLogger(__name__)


class Resource(Protocol):
    """What is made and freed by all ranks."""

    def free(self) -> None:
        """Free it. Collective."""


AnyPart = TypeVar("AnyPart", bound=Resource)


class Connections:
    """The progress thread, mailboxes, membership table and survivors' ring of one `Gossip`.

    Making and freeing them is collective.

    Args:
        comm: The ranks. It is freed with the rest.
        topology: A graph, or the name of one that is yet to be laid over the nodes.
        delivery: The name of a way, or a progress thread that the caller owns.
        membership: A table that the caller polls, or None to make one.
        nbytes: The size of a message.
        timeout_s: The silence after which a rank is lost.
        while_waiting: Called again and again in a collective wait.

    Raises:
        NoRoomError: On all ranks, if the shared memory of some node has no room for the mailboxes.
    """

    def __init__(
        self,
        comm: Intracomm,
        topology: str | Topology,
        delivery: str | ProgressThread,
        *,
        membership: MembershipTable | None,
        nbytes: int,
        timeout_s: float,
        while_waiting: Callable[[], None],
    ) -> None:
        self._comm = comm
        self._nbytes = nbytes
        self._timeout_s = timeout_s
        self._parts: list[Resource] = []
        self._ways: dict[int, str] = {}
        self._polled_at_s = -math.inf
        # Its own progress thread is the first to end: it works on the windows.
        self.progress_thread = self._with(ProgressThread(comm, delivery)) if isinstance(delivery, str) else delivery
        # Until here nothing was known of nodes.
        graph = (
            make_topology(topology, comm.size, self.progress_thread.nodes) if isinstance(topology, str) else topology
        )
        self.topology = graph
        if comm.rank == 0 and (warning := warning_of(graph)) is not None:
            log.warning("%s", warning)
        try:
            self.mailboxes = self._with(Mailboxes(comm, self.progress_thread, graph, nbytes))
            self.own_membership = None
            if membership is None:
                membership = self.own_membership = self._with(MembershipTable(comm, self.progress_thread, timeout_s))
            self.survivors = self._with(Survivors(comm, self.progress_thread, graph, nbytes, membership))
        except NoRoomError:
            # Raised on all ranks: nothing is left behind, but where somebody else's progress thread may work on it.
            if isinstance(delivery, str):
                self.free()
            raise
        self.together = self._with(BoundedCollectives(comm, while_waiting))

    def _with(self, part: AnyPart) -> AnyPart:
        self._parts.append(part)
        return part

    def traffic(self, flat: Flat, wire: int, heard: InNeighbours, moments: Moments) -> Traffic:
        """Make what moves the parameters: from device to device, where they live on one. Collective.

        Args:
            flat: The parameters.
            wire: The index in `WIRES` of their type in messages.
            heard: The in-neighbours.
            moments: The statistics that go with the parameters.
        """
        if not self.progress_thread.on_devices:
            return Traffic(flat, wire, heard, moments)
        # Not at the top: they need torch.
        from gala_mpi.gossip.cuda.device_put import DevicePuts
        from gala_mpi.gossip.cuda.device_slots import DeviceSlots
        from gala_mpi.gossip.cuda.device_traffic import DeviceTraffic

        device = exchange_device(flat)
        slots = self._with(DeviceSlots(self._comm, self.progress_thread, self.mailboxes, self._nbytes, device))
        self._log_refusals(slots.refusals)
        doubt = put_probe.doubt(self._comm) if self.progress_thread.needed else put_probe.NOT_TRIED
        if self._comm.rank == 0 and doubt not in ("", put_probe.NOT_TRIED):
            log.warning(THROUGH_HOST, doubt)
        if device is None:
            return Traffic(flat, wire, heard, moments)
        try:
            puts = self._with(DevicePuts(device, () if doubt else self.mailboxes.outboxes.values(), self._nbytes))
        except RuntimeError as error:
            log.warning(THROUGH_HOST, error)
            puts = DevicePuts(device, (), self._nbytes)
        self._ways = dict.fromkeys(slots.targets, "device") | {outbox.target: "device-put" for outbox in puts.outboxes}
        return DeviceTraffic(cast("FlatParameters", flat), wire, heard, moments, device=device, slots=slots, puts=puts)

    def _log_refusals(self, refusals: Mapping[int, str]) -> None:
        """Say once why messages of some ranks do not stay on devices. Collective."""
        by_rank = self._comm.gather(set(refusals.values())) or []
        for reason in sorted({reason for reasons in by_rank for reason in reasons}):
            log.warning("some messages inside a node go through host memory, not from device to device: %s", reason)

    def way_to(self, target: int) -> str:
        """Return how messages go there: see `Gossip.ways`."""
        return self._ways.get(target) or self.progress_thread.way_to(target)

    def poll(self, rest_s: float) -> None:
        """Poll the membership table, if nobody else does, and not after a shorter rest.

        Often enough that the neighbours of a node, which hear of it one after the other, do so well within the timeout.
        """
        now_s = time.monotonic()
        if self.own_membership is not None and now_s - self._polled_at_s >= min(rest_s, self._timeout_s / 80):
            self.own_membership.poll()
            self._polled_at_s = now_s

    def free(self) -> None:
        """Free all that was made here, the communicator last. Collective."""
        for part in self._parts:
            part.free()
        self._comm.Free()
