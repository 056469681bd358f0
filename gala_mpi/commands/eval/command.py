"""gala-mpi eval runs/pong: how well a run's policies and baselines play whole episodes, and what that looks like.

options, configuration, parameters    read by rank 0, for all
video, window                         rank 0: the first episode of the first policy
episodes                              in rounds, dealt out over the ranks (see `episodes` and `fresh_simulators`)
estimates, CSV, JSON, plot            rank 0
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.commands.eval.options import FILES, EvalOptions
from gala_mpi.config import arguments
from gala_mpi.errors import ConfigError, UsageError, check_writable
from gala_mpi.exit_codes import EXIT_OK, EXIT_UNWRITTEN
from gala_mpi.files import first_line, write_file
from gala_mpi.inference.protocol import Job, prepare
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.commands.eval.rank_evaluation import RankEvaluation
    from gala_mpi.inference.episodes import PlayedEpisode
    from gala_mpi.inference.results import Evaluation

HELP = "Measure the return of a run's policy, or of baselines, over whole episodes: gala-mpi eval runs/pong"
log = logging.getLogger(__name__)


def help_text(_args: list[str]) -> str:
    """What `gala-mpi eval --help` prints."""
    return arguments.help_text(EvalOptions, "eval", HELP)


def run(args: list[str], comm: Intracomm) -> int:
    """Play, and report on rank 0; returns the exit code. Collective."""
    options, job = comm.bcast(on_all_ranks(comm, lambda: _prepare(args) if comm.rank == 0 else None))
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.commands.eval import report
    from gala_mpi.commands.eval.rank_evaluation import RankEvaluation, starting
    from gala_mpi.inference.comparison import store_comparison
    from gala_mpi.inference.results import caveats, summarise

    watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")

    def start() -> RankEvaluation:
        with starting(watchdog, job.config.environment.simulator_timeout_s):
            return RankEvaluation(options, job, comm.rank, comm.size, watchdog)

    evaluation = on_all_ranks(comm, start)
    by_rank = comm.gather(_play(evaluation, comm))
    stored = comm.allgather(evaluation.all_stored)
    if by_rank is None:
        return EXIT_OK
    played = [one for part in by_rank for one in part]
    by_player = [[episode for own, episode in played if own == number] for number in range(len(job.players))]
    results = summarise(job, by_player)
    for warning in (text for one in results for text in caveats(job, one, comm.size)):
        log.warning("%s", warning)
    told = replace(job, options=replace(options, max_episode_steps=evaluation.rules.max_steps))
    if options.json:
        output.say(report.as_json(told, results))
    else:
        output.say(report.as_text(told, results, evaluation.shown, options.video, continuous=evaluation.continuous))
    store_comparison(job, results[0])
    written = _write(options, results) and all(stored) and (evaluation.shown is not None or options.video is None)
    return EXIT_OK if written else EXIT_UNWRITTEN


def _play(evaluation: RankEvaluation, comm: Intracomm) -> list[tuple[int, PlayedEpisode]]:
    """This rank's episodes. Collective: a refusal is raised on all ranks; any other error ends the job at once."""
    played, refusal = [], None
    with contextlib.closing(evaluation):
        try:
            played = evaluation.play()
        except UsageError as error:
            refusal = error

    def agree() -> None:
        if refusal is not None:
            raise refusal

    on_all_ranks(comm, agree)
    return played


def _write(options: EvalOptions, results: Sequence[Evaluation]) -> bool:
    """Write the files that were asked for; returns whether all could be."""
    from gala_mpi.commands.eval import report, time_series

    contents, written = {}, True
    if options.csv:
        contents[options.csv] = report.as_csv(results).encode()
    if options.trace:
        contents[options.trace] = time_series.as_csv(results)
    if options.plot:
        contents[options.plot] = time_series.as_plot(results, options.plot.suffix)
    if (first := results[0].episodes[0].trajectory) and first.left_out:
        log.warning("--plot and --trace show only the first %d numbers of an observation", len(first.observations))
    for path, content in contents.items():
        try:
            write_file(path, content)
        except OSError as error:
            log.warning("%s cannot be written (%s)", path, first_line(error))
            written = False
    return written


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
        from gala_mpi.datasets.recording import check_unused

        check_unused(options.record_transitions)
    return options, prepare(options)
