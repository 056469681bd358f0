"""gala-mpi eval runs/pong: how well a run's policies and baselines play whole episodes, and what that looks like.

options, configuration, parameters    read by rank 0, for all
video, window                         rank 0: the first episode of the first policy
episodes                              in rounds, dealt out over the ranks (see `episodes` and `fresh_simulators`)
estimates, CSV, JSON, plot            rank 0
further conditions, stress test       on all ranks again (see `variants`)
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NoReturn, TypeVar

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

    from gala_mpi.commands.eval.rank_evaluation import Played, RankEvaluation
    from gala_mpi.inference.results import Evaluation
    from gala_mpi.storage.condition_tests import ConditionTest
    from gala_mpi.storage.stress_tests import StressTest

T = TypeVar("T")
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
    from gala_mpi.commands.eval.progress import starting
    from gala_mpi.commands.eval.rank_evaluation import RankEvaluation

    watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")

    def start() -> RankEvaluation:
        with starting(watchdog, job.config.environment.simulator_timeout_s):
            return RankEvaluation(options, job, comm.rank, comm.size, watchdog)

    evaluation = on_all_ranks(comm, start)
    with contextlib.closing(evaluation):
        began_s = time.monotonic()
        by_rank = comm.gather(_play(evaluation.play, comm)) or []
        taken_s = time.monotonic() - began_s
        stored = all(comm.allgather(evaluation.all_stored))
        told = replace(job, options=replace(options, max_episode_steps=evaluation.rules.max_steps))
        # The variants take long: what has been measured comes out before them.
        results, written = on_all_ranks(comm, lambda: _report(options, job, told, evaluation, by_rank))
        if evaluation.has_variants:
            tests = _play_variants(evaluation, job, results, sum(map(bool, by_rank)), taken_s, comm)
            if results:
                output.say(report.as_json(told, results, *tests) if options.json else report.tests_as_text(*tests))
    return EXIT_UNWRITTEN if results and not (written and stored) else EXIT_OK


def _report(
    options: EvalOptions, job: Job, told: Job, evaluation: RankEvaluation, by_rank: Sequence[Played]
) -> tuple[list[Evaluation], bool]:
    """Print and store the results; returns them, and whether all was written. Local. Only rank 0 has `by_rank`."""
    from gala_mpi.commands.eval import report
    from gala_mpi.commands.eval.rank_evaluation import summarised
    from gala_mpi.inference.comparison import store_comparison
    from gala_mpi.inference.results import caveats

    if not by_rank:
        return [], True
    results = summarised(job, by_rank)
    for warning in (text for one in results for text in caveats(job, one, len(by_rank))):
        log.warning("%s", warning)
    if not options.json:
        output.say(report.as_text(told, results, evaluation.shown, options.video, continuous=evaluation.continuous))
    elif not evaluation.has_variants:
        output.say(report.as_json(told, results))
    store_comparison(job, results[0])
    return results, _write(options, results) and (evaluation.shown is not None or options.video is None)


def _play(play: Callable[[], T], comm: Intracomm) -> T:
    """What this rank plays. Collective: a refusal is raised on all ranks; any other error ends the job at once."""
    try:
        played = play()
    except UsageError as error:
        return on_all_ranks(comm, partial(_refuse, error))
    return on_all_ranks(comm, lambda: played)


def _refuse(error: UsageError) -> NoReturn:
    raise error


def _play_variants(
    evaluation: RankEvaluation,
    job: Job,
    results: Sequence[Evaluation],
    busy_ranks: int,
    taken_s: float,
    comm: Intracomm,
) -> tuple[ConditionTest | None, StressTest | None]:
    """Play the further conditions and the disturbances. Collective.

    Only rank 0 knows the plain `results`, and it alone stores and returns the tests.
    """
    from gala_mpi.commands.eval import conditions, stress
    from gala_mpi.commands.eval.variants import Crews, forecast, play_share
    from gala_mpi.inference.comparison import store_stress_test

    spreads = comm.gather(evaluation.spreads)
    is_planner = bool(results) and evaluation.is_stressed
    plan = on_all_ranks(comm, lambda: stress.make_plan(evaluation, results, spreads or []) if is_planner else None)
    variants = conditions.variants_of(job, evaluation.environment) + list(plan.variants if plan else ())
    variants, crews = comm.bcast((variants, Crews(busy_ranks, comm.size // busy_ranks)) if results else None)
    if results:
        output.complain(forecast(variants, crews, results, taken_s))
    by_rank = comm.gather(_play(lambda: play_share(evaluation, variants, crews, comm.rank), comm))
    if by_rank is None:
        return None, None
    condition_test = conditions.as_test(job, results, by_rank) if len(job.conditions) > 1 else None
    stress_test = stress.as_test(job, plan, results, by_rank) if plan else None
    # A choice of conditions may leave out the worst, so it does not replace the test of all.
    if condition_test and not job.options.condition:
        store_stress_test(job, results[0], condition_test)
    if stress_test:
        store_stress_test(job, results[0], stress_test)
    return condition_test, stress_test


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
