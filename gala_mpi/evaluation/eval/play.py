"""The order of `eval` on all ranks: the plain case, its report, and then the further cases."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, NoReturn, TypeVar

from gala_mpi import output
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import UsageError
from gala_mpi.evaluation.baselines import Baseline
from gala_mpi.evaluation.comparison import store_comparison, store_stress_test, store_warnings
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.evaluation.eval import conditions, report, stress, time_series
from gala_mpi.evaluation.eval.cases import RankGroups, forecast
from gala_mpi.evaluation.eval.options import EvalOptions
from gala_mpi.evaluation.eval.progress import Progress
from gala_mpi.evaluation.eval.screens import find_display
from gala_mpi.evaluation.eval.showing import Showing
from gala_mpi.evaluation.evaluator import Case, CaseResult, Evaluator, Observer
from gala_mpi.evaluation.players import make_players, open_evaluator
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation, caveats, summarise
from gala_mpi.files import first_line, write_file
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.runs.condition_tests import ConditionTest
from gala_mpi.runs.datasets.recording import record_evaluation
from gala_mpi.runs.stress_tests import StressTest
from gala_mpi.warning_log import Entry, WarningLog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

T = TypeVar("T")
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Setup:
    """What a rank has made for a job."""

    options: EvalOptions
    job: Job
    evaluator: Evaluator
    controllers: list[Policy | Baseline]
    plain: Case
    showing: Showing | None
    warning_log: WarningLog

    @property
    def job_with_limit(self) -> Job:
        """The job with the limit of steps that holds, whether or not it was given."""
        return replace(self.job, options=replace(self.options, max_episode_steps=self.plain.max_steps))


def play(options: EvalOptions, job: Job, comm: Intracomm, watchdog: Watchdog, warning_log: WarningLog) -> bool:
    """Play all cases, and report on rank 0. Collective. Returns False there if a file could not be written."""
    with contextlib.ExitStack() as cleanup:
        setup = on_all_ranks(
            comm, lambda: _set_up(options, job, comm, watchdog=watchdog, warning_log=warning_log, cleanup=cleanup)
        )
        spreads = stress.Spreads()
        began_s = time.monotonic()
        played, is_recorded = _sharing_refusals(lambda: _play_plain(setup, spreads, comm), comm)
        parts = _gather(played, warning_log, comm)
        plain_s = time.monotonic() - began_s
        is_recorded = all(comm.allgather(is_recorded))
        # Further cases take long, so what has been measured comes out before them.
        results, is_written = on_all_ranks(comm, lambda: _report(setup, parts) if parts else ([], True))
        if _has_further_cases(options, job):
            busy_ranks = sum(bool(part.episodes) for part in parts)
            tests = _play_further(setup, results, spreads, busy_ranks, plain_s, comm)
            if results and options.json:
                output.say(report.as_json(setup.job_with_limit, results, *tests))
            elif results:
                output.say(report.tests_as_text(*tests))
    return not results or (is_written and is_recorded)


def _has_further_cases(options: EvalOptions, job: Job) -> bool:
    return options.stress or len(job.conditions) > 1


def _set_up(
    options: EvalOptions,
    job: Job,
    comm: Intracomm,
    *,
    watchdog: Watchdog,
    warning_log: WarningLog,
    cleanup: contextlib.ExitStack,
) -> _Setup:
    """Make the simulators, which `cleanup` closes. Raises UsageError if the environment cannot be played or shown."""
    environment = job.config.environment
    progress = Progress(watchdog, environment.simulator_timeout_s, is_logging_rank=comm.rank == 0)
    shows = comm.rank == 0 and bool(options.video or options.watch)
    if shows:
        find_display(needed=options.watch)
    evaluator, plain = open_evaluator(
        job,
        progress,
        rank=comm.rank,
        ranks=comm.size,
        rendered=shows,
        has_further_cases=_has_further_cases(options, job),
    )
    cleanup.callback(evaluator.close)
    simulators = evaluator.simulators.current
    with progress.around_start():
        controllers = make_players(job, simulators, log.warning if comm.rank == 0 else log.debug)
        showing = Showing(options, environment.env, kind_of(plain.environment).view(simulators)) if shows else None
    plain = replace(plain, records=bool(options.plot or options.trace))
    return _Setup(options, job, evaluator, controllers, plain, showing, warning_log)


def _sharing_refusals(work: Callable[[], T], comm: Intracomm) -> T:
    """Do this rank's work. Collective: a refusal is raised on all ranks; any other error ends the job at once."""
    try:
        result = work()
    except UsageError as error:
        return on_all_ranks(comm, partial(_refuse, error))
    return on_all_ranks(comm, lambda: result)


def _gather(result: T, warning_log: WarningLog, comm: Intracomm) -> list[T]:
    """Return the results of all ranks on rank 0, whose log also gets their warnings; elsewhere none. Collective."""
    by_rank = comm.gather((result, warning_log.texts)) or []
    for _, texts in by_rank[1:]:
        for text in texts:
            warning_log.add(Entry(text))
    return [own for own, _ in by_rank]


def _refuse(error: UsageError) -> NoReturn:
    raise error


def _play_plain(setup: _Setup, spreads: stress.Spreads, comm: Intracomm) -> tuple[CaseResult, bool]:
    """Play this rank's share of the plain case. Returns it, and whether all transitions that were asked for are stored.

    It closes what no further case needs: other ranks may take hours longer, or end the job.
    """
    evaluator = setup.evaluator
    has_further_cases = _has_further_cases(setup.options, setup.job)
    observers: list[Observer] = [spreads.observe] if setup.options.stress else []
    file = None
    with contextlib.ExitStack() as cleanup:
        if not has_further_cases:
            cleanup.callback(evaluator.close)
        if setup.showing:
            observers.append(setup.showing.observe)
            cleanup.callback(setup.showing.close, whole=False)
        if folder := setup.options.record_transitions:
            file = record_evaluation(setup.job.config, evaluator.simulators.current, folder, comm.rank)
            cleanup.callback(file.close)
        results = evaluator.evaluate(
            setup.controllers, [setup.plain], rank=comm.rank, ranks=comm.size, observers=observers
        )
        evaluator.simulators.current.transcriber = None
        if comm.rank == 0 and (len(setup.controllers) > 1 or has_further_cases):
            evaluator.check_replay()
    return results[setup.plain.label], file is None or file.close()


def _report(setup: _Setup, parts: Sequence[CaseResult]) -> tuple[list[Evaluation], bool]:
    """Print and store the results of the plain case. Returns them, and whether all was written."""
    options = setup.options
    results = summarise(setup.job, parts)
    for warning in (text for one in results for text in caveats(setup.job, one)):
        log.warning("%s", warning)
    shown: PlayedEpisode | None = setup.showing.episode if setup.showing else None
    if not options.json:
        output.say(report.as_text(setup.job_with_limit, results, shown, options.video))
    elif not _has_further_cases(options, setup.job):
        output.say(report.as_json(setup.job_with_limit, results))
    store_comparison(setup.job, results)
    is_written = _write(options, results) and (shown is not None or options.video is None)
    store_warnings(setup.job, setup.warning_log.texts)
    return results, is_written


def _play_further(
    setup: _Setup,
    results: Sequence[Evaluation],
    spreads: stress.Spreads,
    busy_ranks: int,
    plain_s: float,
    comm: Intracomm,
) -> tuple[ConditionTest | None, StressTest | None]:
    """Play the further conditions and the disturbances, and close the simulators. Collective.

    Args:
        setup: What this rank has made.
        results: Those of the plain case. Only rank 0 has them, and it alone stores and returns the tests.
        spreads: What this rank has measured in the plain case.
        busy_ranks: How many ranks have played it.
        plain_s: How long that took.
        comm: All ranks.
    """
    job = setup.job
    all_spreads = comm.gather(spreads)

    def plan_stress() -> stress.Plan | None:
        if not (all_spreads and setup.options.stress):
            return None
        return stress.make_plan(setup.plain, setup.evaluator.simulators.current, results, all_spreads)

    plan = on_all_ranks(comm, plan_stress)
    cases = [*conditions.make_cases(job, setup.plain.environment), *(plan.cases if plan else ())]
    cases, groups = comm.bcast((cases, RankGroups(busy_ranks, comm.size // busy_ranks)) if results else None)
    if results:
        output.complain(forecast(cases, groups, results, plain_s))

    def play_share() -> dict[str, CaseResult]:
        group, place = divmod(comm.rank, groups.size)
        with contextlib.closing(setup.evaluator) as evaluator:
            return evaluator.evaluate(setup.controllers, groups.share(cases, group), rank=place, ranks=groups.size)

    by_rank = _gather(_sharing_refusals(play_share, comm), setup.warning_log, comm)
    if not by_rank:
        return None, None
    condition_test = conditions.as_test(job, results, by_rank) if len(job.conditions) > 1 else None
    stress_test = stress.as_test(job, plan, results, by_rank) if plan else None
    # A choice of conditions may leave out the worst, so it does not replace the test of all.
    if condition_test and not job.options.condition:
        store_stress_test(job, results, condition_test)
    if stress_test:
        store_stress_test(job, results, stress_test)
    store_warnings(job, setup.warning_log.texts)
    return condition_test, stress_test


def _write(options: EvalOptions, results: Sequence[Evaluation]) -> bool:
    """Write the files that were asked for; returns whether all could be."""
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
