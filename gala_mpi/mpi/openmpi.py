"""What Open MPI's one-sided components need, so that a slow or stopped rank holds up no other.

osc/ucx, the default on InfiniBand, calls `ucp_worker_fence` in Win_sync, around locked atomics, and before version 5 in
every Rput. From UCX 1.16 that fence is a blocking flush which serves no other worker, so two ranks in it can wait for
each other. In version 5.0 an Rput's request waits for all targets of the window, and 255 pending ones abort the process
(Open MPI's issue 14192). So none of these calls is used. No setting would do: UCX reads its own as MPI starts.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from mpi4py import MPI

from gala_mpi.mpi.waiting import wait_until

# Of a window, each with its Get. After 1,000 unflushed operations osc/ucx flushes all targets, stopped ones too.
UNFLUSHED_PUTS = 400
NEARBY_NODES = 4
CONNECT_WITHIN_S = 60.0
# One byte that a Get fills: UCX writes it, and the thread that polls reads it.
Echo = npt.NDArray[np.uint8]


def window_component(win: MPI.Win) -> str:
    """Return the component behind a new window of Open MPI, which names it so: "ucx window 3"."""
    return win.Get_name().partition(" ")[0]


def progress() -> None:
    """Let Open MPI advance its own operations and serve others', as it does when an incomplete request is tested."""
    request = MPI.Grequest.Start()
    request.Test()
    request.Complete()
    request.Wait()


def nearby_ranks(rank: int, leaders: Sequence[int]) -> list[int]:
    """Return the ranks within NEARBY_NODES of a rank's node, round the ring of nodes. They replace lost neighbours.

    `leaders[r]` is the lowest rank of the node of rank r.
    """
    nodes = sorted(set(leaders))
    here = nodes.index(leaders[rank])
    near = {nodes[(here + step) % len(nodes)] for step in range(-NEARBY_NODES, NEARBY_NODES + 1)}
    return [other for other, leader in enumerate(leaders) if leader in near]


def _arrived(echo: Echo) -> bool:
    if not echo[0]:
        progress()
    return bool(echo[0])


class Steps:
    """Takes the place of a request. `steps` yields False whenever it would have to wait."""

    def __init__(self, steps: Iterator[bool]) -> None:
        self._steps = steps
        self.Test()

    def Test(self) -> bool:
        """Advance the operation; whether it is complete."""
        return next(self._steps, True)


class EchoedPuts:
    """Puts over osc/ucx that are polled target by target. For one thread at a time; a barrier must follow making it.

    A Get of the first byte of the target's window follows each Put. Its owner sets that byte to 1 once, here.

    The echo limits what is in flight, but is not MPI's completion: on several rails the Get may overtake the Put. So
    buffers are kept alive until a flush, and receivers check what they get (`gossip.transport.background`). A flush
    blocks for one round trip. It is rare, and goes only to a target that has just answered.
    """

    def __init__(self, win: MPI.Win) -> None:
        self._win = win
        self._unflushed: dict[int, list[object]] = {}
        self._first: dict[tuple[int, int], Echo] = {}
        win.tomemory()[0] = 1

    def start(self, origin: list[Any], target: int, place: list[Any]) -> Steps:
        """Start a Put, with the arguments of `MPI.Win.Rput`. It advances only while it is tested."""
        return Steps(self._put(origin, target, place))

    def connect(self, target: int) -> None:
        """Wait until this thread has reached the target once. For use before an operation that blocks anyway."""
        wait_until(lambda: self._connected(target), CONNECT_WITHIN_S)

    def flush(self) -> None:
        """Complete all Puts, target by target. It must precede the end of the window, and of a thread that has put.

        There osc/ucx closes connections, and waits for those not flushed in this way without serving other ranks.
        """
        while self._unflushed:
            target = next(iter(self._unflushed))
            self._win.Flush(target)
            del self._unflushed[target]

    def _put(self, origin: list[Any], target: int, place: list[Any]) -> Iterator[bool]:
        while not self._connected(target):
            yield False
        self._win.Put(origin, target, place)
        echo = self._ask(target, origin)
        while not _arrived(echo):
            yield False
        if len(self._unflushed.get(target, ())) * len(self._unflushed) >= UNFLUSHED_PUTS:
            self._win.Flush(target)
            self._unflushed[target].clear()

    def _connected(self, target: int) -> bool:
        """Return whether a Get has opened this thread's connection. If a Put does, UCX over TCP can crash the
        target.
        """
        key = threading.get_native_id(), target
        if key not in self._first:
            self._first[key] = self._ask(target)
        return _arrived(self._first[key])

    def _ask(self, target: int, in_flight: object = None) -> Echo:
        echo = np.zeros(1, np.uint8)
        self._unflushed.setdefault(target, []).append((in_flight, echo))
        self._win.Get([echo, 1, MPI.BYTE], target, [0, 1, MPI.BYTE])
        return echo
