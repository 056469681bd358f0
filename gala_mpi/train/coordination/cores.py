"""A rank's share of the cores of its node."""

from __future__ import annotations

import os
import platform
from typing import TYPE_CHECKING, NamedTuple

from gala_mpi.train.machine import placement

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


class CoreShare(NamedTuple):
    """A rank's fair share of `threads`, and whether more ranks run on its cores than there are cores."""

    threads: int
    oversubscribed: bool


def share_cores(comm: Intracomm) -> CoreShare:
    """Find this rank's share of its node's cores. Collective."""
    placements = comm.allgather(placement.placed(platform.node(), os.environ))
    oversubscribed = placement.sharing(placements, comm.rank) > len(placements[comm.rank].cpus)
    return CoreShare(placement.share(placements, comm.rank), oversubscribed)


def requested_threads() -> int:
    """Return the first number in OMP_NUM_THREADS, or 0 if it has none."""
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(first) if first.isdecimal() else 0
