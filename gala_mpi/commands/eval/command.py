"""gala-mpi eval runs/pong: how well the policies of a run play whole games, and what that looks like.

options, configuration, parameters    read by rank 0, for all
film, window                          rank 0: the first game of the first policy
games                                 in blocks, dealt out over the ranks (see `games`)
estimates, CSV, JSON                  rank 0
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.commands.eval.options import EvalOptions, Job
from gala_mpi.config import EnvironmentConfig, arguments
from gala_mpi.errors import ConfigError, check_writable
from gala_mpi.exit_codes import EXIT_OK, EXIT_UNWRITTEN
from gala_mpi.files import first_line, write_file
from gala_mpi.inference.options import configuration, stored_layout
from gala_mpi.inference.parameters import find
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HELP = "Measure the return of a run's policy over whole episodes: gala-mpi eval runs/pong"
log = logging.getLogger(__name__)


def help_text(_args: list[str]) -> str:
    """What `gala-mpi eval --help` prints."""
    return arguments.help_text(EvalOptions, "eval", HELP)


def run(args: list[str], comm: Intracomm) -> int:
    """Play, and report on rank 0; returns the exit code. Collective."""
    job: Job = comm.bcast(on_all_ranks(comm, lambda: _prepare(args) if comm.rank == 0 else None))
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.commands.eval import report
    from gala_mpi.commands.eval.contest import Contest

    watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")
    contest = on_all_ranks(comm, lambda: Contest(job, comm.rank, comm.size, watchdog))
    games = comm.gather(contest.play())
    contest.close()
    if games is None:
        return EXIT_OK
    results = report.results(job, [one for part in games for one in part])
    options, shown = job.options, contest.shown
    for warning in report.warnings(job, results):
        log.warning("%s", warning)
    output.say(report.as_json(job, results) if options.json else report.as_text(job, results, shown))
    written = shown is not None or options.video is None
    if options.csv is not None:
        try:
            write_file(options.csv, report.as_csv(results).encode())
        except OSError as error:
            log.warning("%s cannot be written (%s)", options.csv, first_line(error))
            written = False
    return EXIT_OK if written else EXIT_UNWRITTEN


def _prepare(args: list[str]) -> Job:
    """Read what there is to read. Raises UsageError."""
    options = arguments.parse(EvalOptions, "eval", HELP, args)
    for name in ("csv", "video"):
        if (path := getattr(options, name)) is not None:
            check_writable(name, path)
            # An environment may change the working folder.
            options = replace(options, **{name: path.absolute()})
    config = configuration(options)
    config = replace(config, environment=_environment(options, config.environment))
    return Job(options, config, find(options.run, options.policy, config), stored_layout(options))


def _environment(options: EvalOptions, before: EnvironmentConfig) -> EnvironmentConfig:
    """The run's environment under this evaluation's rules: returns are those of the game. Raises ConfigError."""
    given = {name: getattr(options, name) for name in ("noop_max", "sticky_actions")}
    changed = {name: value for name, value in given.items() if value is not None}
    found = replace(before, clip_rewards=False, **changed)
    # It imports Gymnasium, which takes a while.
    from gala_mpi.learning.envs.atari import is_atari

    if changed and not is_atari(before.env):
        raise ConfigError.because(
            next(iter(changed)), f"applies only to Atari games, not to {before.env}; leave it out"
        )
    return found
