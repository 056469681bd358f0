"""mpirun -n 8 python tests/support/programs/survivors.py --silent 3 4 --topology ring

Some ranks fall silent in the middle of gossip, and come back later. Each rank marks an element of the parameters that
is its own, another one in each act; whoever has a mark above zero has heard of that rank, by whatever way:

    1  all ranks step                   until each has heard of all
    2  some are silent                  until each of the others has heard of all others, and knows what share they are
    3  all step again                   until each has heard of all, and the ring of survivors is given up
    4  the last one has ended           until each of the others has heard of all others, and knows what share they are

The same marks are counts of statistics that go with the parameters.

Rank 0, which is never silent, prints the acts. A wait that is too long ends the job.
"""

from __future__ import annotations

import argparse
import faulthandler
import time
from collections.abc import Callable

import numpy as np
from mpi4py import MPI

import gala_mpi

DEADLINE_S = 400.0
COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size


def gossip_until(gossip: gala_mpi.Gossip, act: int, done: Callable[[], bool]) -> None:
    """Step, with this rank's mark of the act, until all that step are done."""
    members = COMM.Create_group(COMM.group.Incl(stepping[act]))
    met: MPI.Request | None = None
    while met is None or not met.Test():
        marks[act, RANK] = counts[act, RANK] = 1.0
        gossip.step()
        if met is None and done():
            met = members.Ibarrier()
        time.sleep(0.01)
    # A rank that is late with its last step would pass on marks of the next act, in which it is to be silent.
    members.Barrier()
    members.Free()


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--silent", type=int, nargs="+", required=True)
parser.add_argument("--topology", default="ring")
parser.add_argument("--timeout-s", type=float, default=2.0)
arguments = parser.parse_args()
faulthandler.dump_traceback_later(DEADLINE_S, exit=True)
everyone = list(range(SIZE))
survivors = [rank for rank in everyone if rank not in arguments.silent]
stepping = {1: everyone, 2: survivors, 3: everyone, 4: everyone[:-1]}

# An element for each rank in each act.
marks, moments = np.zeros((5, SIZE), np.float32), np.zeros((3, 5 * SIZE))
counts = moments[0].reshape(5, SIZE)
with gala_mpi.Gossip(
    marks.reshape(-1), COMM, arguments.topology, neighbour_timeout_s=arguments.timeout_s, moments=moments
) as gossip:

    def heard(act: int) -> bool:
        return bool((marks[act, stepping[act]] > 0).all() and (counts[act, stepping[act]] > 0).all())

    gossip_until(gossip, 1, lambda: heard(1) and gossip.share == 1)
    if RANK in survivors:
        gossip_until(gossip, 2, lambda: heard(2) and gossip.share == len(survivors) / SIZE)
        if RANK == 0:
            print("survivors are one graph", flush=True)
            for rank in arguments.silent:
                COMM.send(None, rank)
    else:
        request = COMM.irecv(source=0)
        while not request.test()[0]:
            time.sleep(0.05)
    gossip_until(gossip, 3, lambda: heard(3) and gossip.share == 1 and gossip.detour == (None, None))
    if RANK == 0:
        print("all are back", flush=True)
    # As with a budget for each rank: who has spent it waits for the others in the exchange's end.
    if RANK in stepping[4]:
        gossip_until(gossip, 4, lambda: heard(4) and gossip.share == len(stepping[4]) / SIZE)
        if RANK == 0:
            print("they go on without who has ended", flush=True)
