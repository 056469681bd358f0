"""mpirun -n 4 python tests/support/programs/on_device.py PROGRAM ARGUMENTS

Runs a program, or `-m MODULE`, whose models live on the CPU, with a stand-in for a GPU, for `delivery` device.
HOST_RANKS names ranks that have none, such as "1,2", and BUSY_RANKS those whose device serves another program alone.
With ON_GPU programs that ask for `own_device` get a real one.
"""

from __future__ import annotations

import os
import random
import runpy
import sys
import tempfile
from pathlib import Path

import torch
from mpi4py import MPI
from stand_in import StandIn

from gala_mpi.diagnostics.doctor import gpu_checks
from gala_mpi.gossip import connections
from gala_mpi.gossip.cuda.driver import Cuda, Device, Done, Work


class LateCuda(Cuda):
    """Does its work late by chance, up to some milliseconds."""

    def train(self, work: Work) -> Done:
        def late() -> None:
            if random.random() < 0.3:
                torch.cuda._sleep(random.randrange(4_000_000))
            work()

        return super().train(late)


def own_device(*, late: bool = False) -> Device | None:
    """The device of this rank; `late`: see `stand_in`."""
    rank = MPI.COMM_WORLD.rank
    if os.environ.get("ON_GPU"):
        return (LateCuda if late else Cuda)(torch.device("cuda", rank % torch.cuda.device_count()))
    if str(rank) in os.environ.get("HOST_RANKS", "").split(","):
        return None
    if str(rank) in os.environ.get("BUSY_RANKS", "").split(","):
        raise RuntimeError("CUDA-capable device(s) is/are busy or unavailable\nand more")
    return StandIn(Path(tempfile.gettempdir()), rank, late=late)


if __name__ == "__main__":
    connections.exchange_device = lambda flat: own_device() if hasattr(flat, "data") else None
    gpu_checks.gpus_present = lambda _: 1
    gpu_checks.torch_devices = lambda: 1
    gpu_checks.assigned_gpu = lambda _: own_device()
    gpu_checks.gpu_kernel_error = lambda _: None
    del sys.argv[0]
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = str(Path(sys.argv[0]).parent)
        runpy.run_path(sys.argv[0], run_name="__main__")
