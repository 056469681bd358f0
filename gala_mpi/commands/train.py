"""The command `gala-mpi train`: a launch whose settings are arguments, and whose result is an exit code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from gala_mpi.config import TrainConfig, arguments
from gala_mpi.config.files import load_preset
from gala_mpi.mpi.collective import leave
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.launch import Launch
from gala_mpi.train.settings.checks import check, read_settings
from gala_mpi.train.settings.options import HELP, parse, preset_for
from gala_mpi.train.signals import StopRequest
from gala_mpi.user_code import let_go

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["check", "help_text", "parse", "run"]


def help_text(args: list[str]) -> str:
    """What `gala-mpi train --help` prints, with the defaults of the preset that `args` name or imply."""
    args = arguments.canonical(TrainConfig, args)
    return arguments.help_text(TrainConfig, "train", HELP, load_preset(preset_for(args)))


def run(
    args: list[str],
    comm: Intracomm,
    stop: StopRequest,
    at_end: list[Callable[[int], None]],
    callbacks: Sequence[Callback] = (),
) -> int:
    """Train; returns the exit code. Collective. What it adds to `at_end` is to be told the code that is the run's."""
    started = Launch(partial(read_settings, args, comm.size), stop, at_end, callbacks)
    code = started.run(comm, Watchdog(f"[{comm.rank}/{comm.size}]"))
    if started.result is not None and started.result.lost:
        let_go()
        leave(code, speaks=started.speaks)
    return code
