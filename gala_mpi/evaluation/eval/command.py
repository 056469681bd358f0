"""gala-mpi eval runs/pong: how well a run's policies and baselines play whole episodes, and what that looks like.

options, configuration, parameters    read by rank 0, for all
video, window                         rank 0: the first episode of the first policy
episodes                              in rounds, dealt out over the ranks (see `inference.evaluator`)
estimates, CSV, JSON, plot            rank 0
further conditions, stress test       on all ranks again (see `cases`)
"""

from __future__ import annotations

import importlib.util
from dataclasses import replace
from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError, check_writable
from gala_mpi.evaluation.eval.options import FILES, EvalOptions
from gala_mpi.evaluation.protocol import Job, prepare
from gala_mpi.exit_codes import EXIT_OK, EXIT_UNWRITTEN
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.settings import arguments
from gala_mpi.warning_log import WarningLog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HELP = "Measure the return of a run's policy, or of baselines, over whole episodes: gala-mpi eval runs/pong"


def help_text(_args: list[str]) -> str:
    """What `gala-mpi eval --help` prints."""
    return arguments.help_text(EvalOptions, "eval", HELP)


def run(args: list[str], comm: Intracomm) -> int:
    """Play, and report on rank 0; returns the exit code. Collective."""
    with WarningLog() as warning_log:
        options, job = comm.bcast(on_all_ranks(comm, lambda: _prepare(args) if comm.rank == 0 else None))
        # Only now: torch takes seconds to import, and a bad option should be told at once.
        from gala_mpi.evaluation.eval.play import play

        watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")
        return EXIT_OK if play(options, job, comm, watchdog, warning_log) else EXIT_UNWRITTEN


def _prepare(args: list[str]) -> tuple[EvalOptions, Job]:
    """Read what there is to read. Raises UsageError."""
    options = arguments.parse(EvalOptions, "eval", args)
    for name in FILES:
        if (path := getattr(options, name)) is not None:
            check_writable(name, path)
            # An environment may change the working folder.
            options = replace(options, **{name: path.absolute()})
    if options.plot and importlib.util.find_spec("matplotlib") is None:
        raise ConfigError.because("plot", "it requires matplotlib: pip install 'gala-mpi[analysis]', or use --trace")
    if options.record_transitions:
        from gala_mpi.runs.datasets.recording import check_unused

        check_unused(options.record_transitions)
    return options, prepare(options)
