"""The arguments of `gala-mpi train --dry-run`."""

from __future__ import annotations

import os
import sys

import mpi4py

from gala_mpi import output
from gala_mpi.cli.arguments import read_flags
from gala_mpi.cli.train_options import DryRunOptions, TrainOptions


def report(args: list[str]) -> str:
    """Return what a dry run prints. Raises UsageError for settings that the run would refuse."""
    # A user's module may import MPI, and would get a __pycache__.
    mpi4py.rc.initialize = False
    sys.dont_write_bytecode = True
    from gala_mpi.train.machine.libraries import launch
    from gala_mpi.train.settings.dry_run import describe_job

    given = read_flags(TrainOptions, "train", args)
    size = DryRunOptions(given.pop("dry_run"), given.pop("ranks", None)).ranks or launch(os.environ).size
    output.log_as(0, size)
    return describe_job(given, size)
