"""mpirun -n 3 python -m mpi4py tests/support/programs/mean_on_device.py

The last rank diverges on a device, or a stand-in for one, where that is found a step later. If it takes the mean of all
before, it goes on with that, and not with a neighbour's parameters.
"""

from __future__ import annotations

import faulthandler

import torch
from mpi4py import MPI
from on_device import own_device
from torch import nn

import gala_mpi
from gala_mpi.gossip import connections

COMM = MPI.COMM_WORLD
LAST = COMM.size - 1


def main() -> None:
    faulthandler.dump_traceback_later(300, exit=True)
    device = own_device()
    connections.exchange_device = lambda flat: device
    model = nn.Linear(40, 30).to(device.place)
    with gala_mpi.Gossip(model, COMM, delivery="device") as gossip:
        if COMM.rank == LAST:
            model.weight.data[0, 0] = torch.nan
        assert not gossip.step()
        assert gossip.average() == (COMM.rank == LAST)
        assert not gossip.step() and gossip.counters.divergences == 0
        assert model.weight.isfinite().all()
    print("ok", flush=True)


if __name__ == "__main__":
    main()
