"""gala-mpi eval runs/pong: how well the policies of a run play whole games, and what that looks like.

options, configuration, parameters    read by rank 0, for all
film, window                          rank 0: the first game of the first policy
games                                 in blocks, dealt out over the ranks (see `games`)
estimates, CSV, JSON                  rank 0
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.commands.eval.options import EvalOptions
from gala_mpi.config import arguments
from gala_mpi.errors import check_writable
from gala_mpi.exit_codes import EXIT_OK, EXIT_UNWRITTEN
from gala_mpi.files import first_line, write_file
from gala_mpi.inference.protocol import Job, prepare
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HELP = "Measure the return of a run's policy over whole episodes: gala-mpi eval runs/pong"
# The environment's modules may come from a busy network file system.
IMPORTS_WITHIN_S = 600.0
log = logging.getLogger(__name__)


def help_text(_args: list[str]) -> str:
    """What `gala-mpi eval --help` prints."""
    return arguments.help_text(EvalOptions, "eval", HELP)


def run(args: list[str], comm: Intracomm) -> int:
    """Play, and report on rank 0; returns the exit code. Collective."""
    options, job = comm.bcast(on_all_ranks(comm, lambda: _prepare(args) if comm.rank == 0 else None))
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.commands.eval import report
    from gala_mpi.commands.eval.contest import Contest
    from gala_mpi.inference.results import caveats, summarise

    watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")

    def start() -> Contest:
        limit_s = IMPORTS_WITHIN_S + job.config.environment.simulator_timeout_s
        complaint = f"a simulator has not started within {limit_s:g} s (the run's --simulator-timeout-s)"
        with watchdog.limit(limit_s, complaint, renewed=True):
            return Contest(options, job, comm.rank, comm.size, watchdog)

    contest = on_all_ranks(comm, start)
    with contextlib.closing(contest):
        played = contest.play()
    games, stored = comm.gather(played), comm.allgather(contest.all_stored)
    if games is None:
        return EXIT_OK
    results = [
        summarise(learned, (game for part in games for policy, game in part if policy == number), options.seed)
        for number, learned in enumerate(job.policies)
    ]
    shown = contest.shown
    for warning in (text for one in results for text in caveats(job, one)):
        log.warning("%s", warning)
    job = replace(job, options=replace(options, max_episode_steps=contest.rules.max_steps))
    output.say(report.as_json(job, results) if options.json else report.as_text(job, results, shown, options.video))
    written = all(stored) and (shown is not None or options.video is None)
    if options.csv is not None:
        try:
            write_file(options.csv, report.as_csv(results).encode())
        except OSError as error:
            log.warning("%s cannot be written (%s)", options.csv, first_line(error))
            written = False
    return EXIT_OK if written else EXIT_UNWRITTEN


def _prepare(args: list[str]) -> tuple[EvalOptions, Job]:
    """Read what there is to read. Raises UsageError."""
    options = arguments.parse(EvalOptions, "eval", args)
    for name in ("csv", "video"):
        if (path := getattr(options, name)) is not None:
            check_writable(name, path)
            # An environment may change the working folder.
            options = replace(options, **{name: path.absolute()})
    if options.record_transitions:
        from gala_mpi.datasets.recording import check_unused

        check_unused(options.record_transitions)
    return options, prepare(options)
