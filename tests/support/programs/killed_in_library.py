"""mpirun -disable-auto-cleanup -n 4 sh jobs/outlive.sh python -m mpi4py PROGRAM [--in-close]

The last rank of a user's own loop is killed: in the middle of it, or with --in-close while it waits for the others at
the end. Each of the others prints `[RANK] is told` once every collective call has ended by its deadline, and has named
the lost rank.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import time
from collections.abc import Callable

import numpy as np
from mpi4py import MPI

import gala_mpi

COMM = MPI.COMM_WORLD
LAST = COMM.size - 1
# Far less than any test waits: a call that never returns shows where it is.
HANGS_AFTER_S = 100
LIMIT_S = 5.0
# Few messages: between hosts MPICH may never let go of a survivor that turns to a rank as it dies.
PAUSE_S = 0.05


def names_the_lost(call: Callable[..., object]) -> None:
    try:
        call(timeout_s=LIMIT_S)
    except TimeoutError as error:
        # Others that are faster may have gone by now.
        assert "; lost: rank" in str(error) and str(error).endswith(str(LAST)), error
    else:
        raise AssertionError(f"{call} has returned without a rank that is lost")


def main() -> None:
    faulthandler.dump_traceback_later(HANGS_AFTER_S, exit=True)
    in_close = "--in-close" in sys.argv
    gossip = gala_mpi.Gossip(np.zeros(1000, np.float32), COMM, neighbour_timeout_s=3.0)
    for _ in range(20):
        gossip.step()
        time.sleep(PAUSE_S)
    if COMM.rank == LAST:
        if in_close:
            gossip.finish()
        os.kill(os.getpid(), signal.SIGKILL)
    while gossip.share == 1:
        gossip.step()
        time.sleep(PAUSE_S)
    if not in_close:
        names_the_lost(gossip.average)
    names_the_lost(gossip.close)
    print(f"[{COMM.rank}] is told", flush=True)
    # MPI_Finalize would wait for the lost one.
    os._exit(0)


if __name__ == "__main__":
    main()
