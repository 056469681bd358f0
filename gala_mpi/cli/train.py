"""The command `gala-mpi train`: a launch whose settings are arguments, and whose result is an exit code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from gala_mpi.cli.arguments import read_flags
from gala_mpi.cli.train_options import TrainOptions
from gala_mpi.errors import ConfigError
from gala_mpi.mpi.collective import leave
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.settings import TrainConfig
from gala_mpi.train.auto.choice import read_or_open
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.launch import Launch
from gala_mpi.train.settings.checks import check
from gala_mpi.train.settings.resolve import resolve
from gala_mpi.train.signals import StopRequest
from gala_mpi.user_code import let_go

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["check", "flags", "parse", "run"]


def flags(args: list[str]) -> dict[str, Any]:
    """Return the settings that `args` give, by name. Raises UsageError."""
    given = read_flags(TrainOptions, "train", args)
    if given.pop("ranks", None) is not None:
        raise ConfigError.because("ranks", "it needs --dry-run; start a job of N ranks with mpirun -n N")
    given.pop("dry_run", None)
    return given


def parse(args: list[str]) -> TrainConfig:
    """Return the configuration that `args` describe for one rank, without its checks. Raises UsageError."""
    return resolve(flags(args)).settings.config


def run(
    args: list[str],
    comm: Intracomm,
    stop: StopRequest,
    at_end: list[Callable[[int], None]],
    callbacks: Sequence[Callback] = (),
) -> int:
    """Train, and return the exit code. Collective.

    Args:
        args: The command's arguments.
        comm: The ranks of the job that belong to no solver.
        stop: The request to stop, which signals set.
        at_end: The list of what must be called with the job's exit code. The run adds to it.
        callbacks: Further callbacks of this rank.
    """
    started = Launch(lambda: read_or_open(flags(args), comm.size), stop, at_end, callbacks)
    code = started.run(comm, Watchdog(f"[{comm.rank}/{comm.size}]"))
    if started.result is not None and started.result.lost:
        let_go()
        leave(code, speaks=started.speaks)
    return code
