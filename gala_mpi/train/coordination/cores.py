"""A rank's share of the cores of its node."""

from __future__ import annotations

import os
import platform
from typing import TYPE_CHECKING

from gala_mpi.train.machine import placement

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def threads_asked_for() -> int:
    """The first number of OMP_NUM_THREADS, or 0 if it is not set, or to something else."""
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(first) if first.isdecimal() else 0


def threads_of(comm: Intracomm) -> int:
    """This rank's fair share of its node's cores. Collective."""
    return placement.share(comm.allgather(placement.placed(platform.node(), os.environ)), comm.rank)


def shares_cores(comm: Intracomm) -> bool:
    """Whether more ranks run on this rank's cores than there are of them. Collective."""
    placed = comm.allgather(placement.placed(platform.node(), os.environ))
    return placement.sharing(placed, comm.rank) > len(placed[comm.rank].cpus)
