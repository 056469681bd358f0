"""What each rank of time_to_threshold.py runs: several trainings in one launch, each until a file asks it to stop.

It uses only what version 0.1.0 has too. To import torch on 32 ranks takes longer than some of the trainings.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import sys
import threading
import time
from pathlib import Path

from mpi4py import MPI

from gala_mpi import __version__
from gala_mpi.train.signals import StopRequest

command = importlib.import_module("gala_mpi.train.command" if __version__ == "0.1.0" else "gala_mpi.commands.train")


def watch(folder: Path, stop: StopRequest, ended: threading.Event) -> None:
    """Stop the run when asked; at its end leave the processor seconds that this rank has trained for."""
    began_s = time.process_time()
    while not ended.wait(0.1):
        if not (folder / "rank-00000.h5").exists():
            began_s = time.process_time()
        elif folder.with_suffix(".stop").exists():
            stop("threshold reached")
    folder.with_suffix(".tmp").write_text(str(time.process_time() - began_s))
    folder.with_suffix(".tmp").rename(folder.with_suffix(".cpu"))


def main() -> None:
    """Train with each of the argument lists, which end with the run's folder."""
    for args in json.loads(sys.argv[1]):
        if "--wrapper" in args:
            # Ranks that wait in MPI poll with short sleeps. Dozens of them would take all cores from those that work.
            with contextlib.suppress(OSError):
                Path("/proc/self/timerslack_ns").write_text("1000000")
        stop, ended = StopRequest(), threading.Event()
        if MPI.COMM_WORLD.rank == 0:
            threading.Thread(target=watch, args=(Path(args[-1]), stop, ended)).start()
        try:
            command.run(args, MPI.COMM_WORLD, stop, [])
        finally:
            ended.set()


if __name__ == "__main__":
    main()
