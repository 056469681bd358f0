"""Runs that are stopped and resumed, and the comparison of their checkpoints."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from conftest import Mpi

from gala_mpi.runs.checkpoint import Checkpoint, CheckpointFolder, read

TRAIN = ("-m", "gala_mpi", "train")
# Every update is 64 steps a rank: T = 8, N = 8.
CARTPOLE = (*TRAIN, "--preset", "cartpole", "--learning-rate-decay", "none", "--record-every", "1")


def newest(run: Path, rank: int) -> Checkpoint:
    return read(CheckpointFolder(run, rank).newest_first()[0], 10**8)


def assert_same_policies(first: Path, second: Path, size: int) -> None:
    for rank in range(size):
        one, other = newest(first, rank), newest(second, rank)
        assert one.facts.update == other.facts.update and one.facts.agent_steps == other.facts.agent_steps
        assert one.tensors.keys() == other.tensors.keys()
        for name, values in one.tensors.items():
            np.testing.assert_array_equal(values, other.tensors[name], err_msg=f"rank {rank}: {name}")


def resume(mpi: Mpi, run: Path, size: int, *args: str, timeout_s: float = 120) -> str:
    """Go on to the end; the output."""
    done = mpi.run(size, *TRAIN, "--resume", str(run), *args, timeout_s=timeout_s)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


# The last rank asks for the end after an update of a given number.
STOPS = """
import sys
from gala_mpi.cli import main as cli
from functools import partial
from gala_mpi import Callback
from gala_mpi.cli import train as command
stop = cli.StopRequest()
cli.StopRequest = lambda: stop
number = int(sys.argv.pop(1))
class Stopping(Callback):
    def on_update(self, state):
        if state.rank == state.size - 1 and state.update == number:
            stop("the test")
command.run = partial(command.run, callbacks=[Stopping()])
sys.exit(cli.run_command(sys.argv[1:]))
"""


def assert_same_parameters(one: Checkpoint, other: Checkpoint) -> None:
    """The parameters and the optimiser's state, to the bit."""
    for name, values in one.tensors.items():
        if name.startswith(("parameters.", "optimiser.")):
            np.testing.assert_array_equal(values, other.tensors[name], err_msg=name)


def assert_goes_on_to_the_bit(
    mpi: Mpi, size: int, args: tuple[str, ...], stop: int, stopped: int, end: int, folder: Path
) -> None:
    """A run of `end` updates is what one is that was asked to stop at `stop`, did after `stopped`, and was resumed."""
    assert mpi.run(size, *TRAIN, *args, "--out", str(folder / "whole")).returncode == 0
    done = mpi.run(size, "-c", STOPS, str(stop), *args, "--out", str(folder / "parts"))
    assert done.returncode == 75 and newest(folder / "parts", 0).facts.update == stopped, done.stderr
    resume(mpi, folder / "parts", size)
    assert newest(folder / "whole", 0).facts.update == end
    assert_same_policies(folder / "whole", folder / "parts", size)
