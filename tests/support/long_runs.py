"""Runs that last until a test ends them, and the check that they have ended cleanly."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Collection
from pathlib import Path

import h5py
import pytest
from conftest import Mpi

from gala_mpi.runs.checkpoint import CheckpointFolder, read

COMMAND = ("-m", "gala_mpi", "train", "--preset", "cartpole")


def has_rows(path: Path, count: int) -> bool:
    """Whether the file of a rank that may still run has so many rows of updates."""
    try:
        with h5py.File(path, "r", swmr=True, locking=False) as file:
            return len(file["updates"]) >= count
    except (OSError, KeyError, RuntimeError):
        return False


def start_long_run(
    mpi: Mpi, folder: Path, size: int, *args: str, command: Collection[str] = COMMAND
) -> subprocess.Popen[str]:
    """A run that would take hours, already past its first rows."""
    process = mpi.start(
        size,
        *command,
        *("--total-steps", "1_000_000_000", "--flush-every-s", "0.1", "--out", str(folder)),
        *args,
        forked=True,
    )
    deadline = time.monotonic() + 360
    while time.monotonic() < deadline and process.poll() is None:
        if all(has_rows(folder / f"rank-{rank:05d}.h5", 1) for rank in range(size)):
            return process
        time.sleep(0.1)
    process.kill()
    pytest.fail(f"the run did not start: {process.communicate(timeout=120)}")


SLOW_UPDATES = """
import sys, time
from gala_mpi.cli import main as cli
from functools import partial
from gala_mpi import Callback
from gala_mpi.cli import train as command
class Slow(Callback):
    def on_update(self, state):
        time.sleep(0.3)
command.run = partial(command.run, callbacks=[Slow()])
sys.exit(cli.run_command(sys.argv[1:]))
"""
SLOW = ("-c", SLOW_UPDATES, "--preset", "cartpole", "--record-every", "1")
SIGNALLED_EARLY = """
import os, signal, sys, time
from functools import partial
from gala_mpi import Callback
from gala_mpi.cli import main as cli
under_mpi = cli.under_mpi
class Late(Callback):
    def on_start(self, state):
        time.sleep(2 * (state.rank == 1))
def before_mpi(name, run, at_end):
    if os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK")) == "1":
        assert "mpi4py.MPI" not in sys.modules
        os.kill(os.getpid(), signal.SIGINT)
        print("signalled", flush=True)
    def late(world):
        from gala_mpi.cli import train as command
        command.run = partial(command.run, callbacks=[Late()])
        return run(world)
    return under_mpi(name, late, at_end)
cli.under_mpi = before_mpi
sys.exit(cli.run_command(sys.argv[1:]))
"""


def assert_closed(folder: Path, size: int, failed: Collection[int] = ()) -> None:
    """A file that its writer did not close refuses to be opened for appending. The checkpoint is of its last moment."""
    for rank in range(size):
        with h5py.File(folder / f"rank-{rank:05d}.h5", "r+") as file:
            last = file["updates"]["update"][-1]
        newest = read(CheckpointFolder(folder, rank).newest_first()[0], 10**8).facts
        # Rows are of every tenth update. A rank that failed has no checkpoint of its end.
        assert rank in failed or (newest.update > 0 and 0 <= newest.update - last < 10)
