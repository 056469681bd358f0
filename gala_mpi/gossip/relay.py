"""Relayed gradients: each rank of a relay group steps on the gradients of all of it, a little late, and never waits.

A group shares one window, with a row per rank: the running sum of its gradients, and their number. A reader adds up
all rows, and takes the difference to its previous total.

    word       written by          read by
    of row r   rank r: stores      every rank of the group: loads

Sums are 32-bit integers that wrap around, so differences are exact however long a run lasts. Each aligned word is read
and written whole (`src/native/relay.c` says why), and no order between words is needed: what a reader misses of a row
that is being written, it gets the next time. So every gradient reaches every rank once. The row of a slow or dead rank
just stands still.

There are three exceptions (`src/native/relay.c`). A gradient that is not finite stays with its rank, which then adopts
a neighbour's parameters. One with a value above 4 is scaled down to that. A reader over 8 steps behind its group scales
the backlog down, and drops one of over 3,000 gradients, whose sum could have wrapped.

The sums have a resolution of 8e-6. That and the bound of 4 suit normalised rewards.

Growth: 8 bytes per parameter and rank. A step reads 4 bytes per parameter and member. Nothing crosses a network.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt

from gala_mpi import _native
from gala_mpi.gossip.mailbox import whole_pages
from gala_mpi.gossip.topology import find_relay_group
from gala_mpi.mpi.room import ask_for_room
from gala_mpi.mpi.window import PAGE_BYTES, Window

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def relay_bytes(parameters: int) -> int:
    """Return the shared memory of one rank's row."""
    return whole_pages(4 * (parameters + 1))


class Relay:
    """Relays `grad`, float32 (n,). `leaders` names each rank's node. Making and freeing it are collective.

    Raises NoRoomError, on all ranks, if the shared memory of some node has no room for it.
    """

    def __init__(self, comm: Intracomm, leaders: Sequence[int], grad: npt.NDArray[np.float32]) -> None:
        ask_for_room(comm, leaders, relay_bytes(len(grad)) + PAGE_BYTES)
        group = cast("Intracomm", comm.Split(find_relay_group(comm.rank, leaders)[0], comm.rank))
        self.size = group.size
        self._own = group.rank
        nbytes = group.size * relay_bytes(len(grad))
        # The memory stays mapped on the others if its owner dies.
        self._window = Window(group, 0 if group.rank else nbytes, shared=True)
        group.Free()
        memory = self._window.shared_memory(0, 0, nbytes)
        assert memory is not None
        self._sums = memory.view(np.uint32).reshape(self.size, -1)
        self._grad = grad
        self._seen = np.zeros(len(grad) + 1, np.uint32)

    def step(self) -> None:
        """Publish the gradient, and replace it with the group's since the last step, divided by `size`."""
        if self.size > 1:
            _native.relay(self._grad, self._sums, self._own, self._seen)

    def free(self) -> None:
        """Free the window. Collective."""
        del self._sums
        self._window.free()
