"""mpirun -disable-auto-cleanup -n 4 sh jobs/outlive.sh python tests/support/programs/killed_on_device.py FOLDER

Gossip from device to device (see `on_device`), in which the last rank is killed in the middle of a copy into the memory
of its neighbour. With it goes the memory that another one copies to. The others go on, and mix nothing that is torn.
With --broken the one before it never asks whether it is there.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import time
from pathlib import Path

import torch
from mpi4py import MPI
from on_device import own_device
from torch import nn

import gala_mpi
from gala_mpi.gossip import connections
from gala_mpi.gossip.cuda import device_slots
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.mpi.window import abort

PARAMETERS = 3000
KILLED_AT = 50
TIMEOUT_S = 1.0


def main() -> None:
    faulthandler.dump_traceback_later(300, exit=True)
    comm, device = MPI.COMM_WORLD, own_device()
    last = comm.rank == comm.size - 1
    connections.exchange_device = lambda flat: device
    if "--broken" in sys.argv:
        device_slots.Target.there = True
    flat = FlatParameters(nn.ParameterList([nn.Parameter(torch.zeros(PARAMETERS, device=device.place))]))
    exchange = gala_mpi.Gossip(flat, comm, "ring", neighbour_timeout_s=TIMEOUT_S, delivery="device")

    copy = device.copy

    def copy_half_and_die(values: torch.Tensor, address: int) -> None:
        copy(values[: PARAMETERS // 2], address)
        os.kill(os.getpid(), signal.SIGKILL)

    update, mixed, cut_at_s = 0, 0, 0.0
    while True:
        update += 1
        if last and update == KILLED_AT:
            device.copy = copy_half_and_die
        flat.data.fill_(update * comm.size + comm.rank)
        exchange.step()
        if len(flat.data.unique()) > 1:
            print(f"[{comm.rank}] torn: {flat.data.unique()}", flush=True)
            abort(1)
        time.sleep(1e-3)
        # Long enough after the death for a copy into memory that is gone to be told.
        if not cut_at_s and exchange.share < 1:
            cut_at_s, mixed = time.monotonic(), exchange.counters.messages_mixed
        if cut_at_s and time.monotonic() > cut_at_s + 2 and exchange.counters.messages_mixed > mixed + 20:
            break
    print(f"[{comm.rank}] goes on with {exchange.share:.2f}", flush=True)
    # No rank meets the others at the end of MPI any more; they must see it alive for as long as they need.
    folder = Path(sys.argv[1])
    (folder / f"done-{comm.rank}").touch()
    while len(list(folder.glob("done-*"))) < comm.size - 1:
        exchange.step()
        time.sleep(1e-3)
    os._exit(0)


if __name__ == "__main__":
    main()
