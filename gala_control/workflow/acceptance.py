"""The acceptance test, which ends a run: its policy as it would be exported, beside no control and the baselines.

In each condition of training it is the plain case of `gala-mpi eval`, with that condition's own input as no control.
It stores the verdict, and of the first condition all that `eval` stores. So the choice of the run's policy, the export
and the report follow it. Each rank has closed its simulators of training by then, and makes as many for the test.

Its episodes are the first ones of `eval`, and at most --eval-episodes for each controller and condition. If the best
checkpoint is not the last policy and --acceptance-share allows it, both run, and the run keeps the better one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from gala_control.workflow.judgement import judge
from gala_mpi.base.errors import EXIT_OK, EXIT_STOPPED, UsageError
from gala_mpi.base.extensions import extension_logger
from gala_mpi.base.units import format_count, rounded
from gala_mpi.base.user_code import one_line
from gala_mpi.envs.baselines import is_no_control, name_no_control
from gala_mpi.envs.kinds.kind import Kind, training_conditions
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.making import MakeEnv, in_condition
from gala_mpi.envs.spaces import Actions
from gala_mpi.evaluation.choice import BEST_ONE, MEAN, Choice, choose, list_best, list_members, policy_mark
from gala_mpi.evaluation.eval_report import measures_as_text
from gala_mpi.evaluation.evaluator import CaseResult, SimulatorDeadlines
from gala_mpi.evaluation.job import Job, ProtocolOptions, prepare
from gala_mpi.evaluation.parameters import AUTO
from gala_mpi.evaluation.results import Evaluation, conclude, store_returns, summarise
from gala_mpi.evaluation.runner import JobRunner
from gala_mpi.mpi.collective import sleeping_barrier
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog
from gala_mpi.runs.run_folder import read_run_id
from gala_mpi.runs.verdicts import VERDICT_FILE, Acceptance, add_verdicts
from gala_mpi.settings.env_kwargs import Condition
from gala_mpi.train.ending.result import TrainResult
from gala_mpi.train.running.signals import StopRequest
from gala_mpi.train.trainer import Trainer

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

# A rank that has finished waits this many times as long as the steps of another should take.
PATIENCE = 10
log = extension_logger(__name__)


@dataclass(frozen=True)
class Plant:
    """What training has found out about the simulators.

    Attributes:
        actions: Their actions, in the plant's units.
        conditions: The conditions of training.
        agents: The steps of the budget that one step of a simulator counts as.
        step_limit: The most steps of an episode, or 0 if no limit is known.
        episodes: The episodes that all ranks have finished.
        seconds: The time of training, including that before a resume.
    """

    actions: Actions
    conditions: Sequence[Condition]
    agents: int
    step_limit: int
    episodes: int
    seconds: float

    @classmethod
    def of_trainer(cls, trainer: Trainer) -> Plant:
        """Describe the simulators of a rank that has met the others, and has not freed anything yet."""
        simulators = trainer.simulators
        kind = find_kind(trainer.config.environment)
        limits = kind.describe().longest_episode, int(simulators.chain.step_limit)
        return cls(
            actions=trainer.plant_actions,
            conditions=training_conditions(kind),
            agents=simulators.agents,
            step_limit=min(filter(None, limits), default=0),
            episodes=trainer.peers.run_table.overview().episodes,
            seconds=trainer.position.now_s(),
        )


class _NotTestedError(Exception):
    """The test cannot run, or must end. The text says why."""


class _Deadlines(SimulatorDeadlines):
    """Bounds each call of a simulator, and ends the test once `reason_to_end` gives one."""

    def __init__(self, watchdog: Watchdog, timeout_s: float, reason_to_end: Callable[[], str | None]) -> None:
        super().__init__(watchdog, timeout_s)
        self._reason_to_end = reason_to_end

    def around_call(self, steps: int) -> AbstractContextManager[object]:
        if reason := self._reason_to_end():
            raise _NotTestedError(reason)
        return super().around_call(steps)


@dataclass
class AcceptanceTest:
    """One rank's part in the test of a run that has ended without a fault. A run that was stopped gets none.

    Args:
        result: How training has ended.
        plant: What it has found out.
        watchdog: Ends the process if a simulator or another rank does not answer.
        stop: A signal ends the test.
        make: Makes a simulator that several ranks share, if they do.
        announce: Prints lines of rank 0.
    """

    result: TrainResult
    plant: Plant
    watchdog: Watchdog
    stop: StopRequest
    make: MakeEnv | None
    announce: Callable[[str], None]

    @classmethod
    def of_trainer(cls, trainer: Trainer, result: TrainResult, *others: Any) -> AcceptanceTest:
        """Make the test of a trainer that has met the other ranks. `others` are the fields after `plant`."""
        return cls(result, Plant.of_trainer(trainer), *others)

    def __post_init__(self) -> None:
        self._config = config = self.result.config
        self._timeout_s = IMPORTS_WITHIN_S + config.environment.simulator_timeout_s
        self._steps = int(config.run.tested_share * self.result.total_steps / self.plant.agents)
        self._end_s = time.monotonic() + (config.run.time_limit_s or math.inf) - self.result.seconds

    def run(self, comm: Intracomm) -> TrainResult:
        """Run the test, print and store its verdict, and return the run's result. Collective.

        If a signal has prevented a verdict, the run counts as stopped. No other lack of one is a fault of the run.
        """
        with self.watchdog.limit(self._timeout_s, "the acceptance test: a rank did not arrive"):
            # Ranks may differ in whether a late signal has stopped them.
            is_due = comm.rank == 0 and self.result.exit_code == EXIT_OK
            jobs: list[Job] | str | None = comm.bcast(self._try_to_plan() if is_due else None)
        if jobs is None:
            return self.result
        finished, problem = ([], jobs) if isinstance(jobs, str) else self._run_jobs(comm, jobs)
        with self.watchdog.limit(self._timeout_s, "the acceptance test: its verdict did not arrive"):
            stopped = next(filter(None, comm.allgather(self.stop.reason)), None)
            verdict = comm.bcast(self._conclude(finished, problem, stopped) if comm.rank == 0 else None)
        if verdict is None and stopped:
            return replace(self.result, exit_code=EXIT_STOPPED, stopped=stopped)
        return replace(self.result, verdict=verdict)

    def _run_jobs(self, comm: Intracomm, jobs: Sequence[Job]) -> tuple[list[tuple[Job, list[CaseResult]]], str]:
        """Return on rank 0 the jobs that all ranks have finished, with their parts, and why others fail. Collective."""
        sizes = [min(comm.size, len(job.controller_names) * job.count_episodes(job.config.environment)) for job in jobs]
        own = [
            self._run_share(job, comm.rank, ranks) if comm.rank < ranks else CaseResult()
            for job, ranks in zip(jobs, sizes, strict=True)
        ]
        step_s = self.plant.seconds * comm.size * self.plant.agents / self.result.total_steps
        limit_s = len(jobs) * self._timeout_s + PATIENCE * step_s * self._steps / min(sizes)
        with self.watchdog.limit(limit_s, "a rank's acceptance test hangs"):
            sleeping_barrier(comm)
            by_rank = comm.gather(own) or []
        by_job = [[parts[number] for parts in by_rank] for number in range(len(jobs))]
        problems = [part for parts in by_job for part in parts if isinstance(part, str)]
        finished = [
            (job, parts)
            for job, parts in zip(jobs, by_job, strict=True)
            if all(isinstance(part, CaseResult) for part in parts)
        ]
        return finished, next(iter(problems), "")

    def _conclude(
        self, finished: Sequence[tuple[Job, list[CaseResult]]], problem: str, stopped: str | None
    ) -> str | None:
        """Store and print the results on rank 0, and return the verdict on the run's policy if there is one.

        Args:
            finished: The job of each condition that was tested, and the ranks' parts of it.
            problem: Why the test has not run to its end, or the empty text. Only a rejection holds in spite of it.
            stopped: The signal that a rank has got, if any.
        """
        results = {job.conditions[0].name: _evaluations(job, parts) for job, parts in finished}
        untested = [one.name for one in self.plant.conditions if one.name not in results]
        lacking = Acceptance("none", problem)
        by_policy = {}
        for number, one in enumerate(finished[0][0].policies if finished else ()):
            judged = judge({name: own[number] for name, own in results.items()}, untested)
            by_policy[one.name] = lacking if problem and judged.verdict != "rejected" else judged
        kept = self._keep(by_policy, lacking)

        lines = []
        for name, own in results.items():
            where = f" in the condition {name}" if len(self.plant.conditions) > 1 else ""
            lines += [*_describe(own, where, choose(self.result.folder)), *measures_as_text(own)]
        if kept.verdict != "none":
            self.announce("\n".join([*lines, f"verdict: {kept}"]))
            return kept.verdict
        remedy = "judge the policy with gala-mpi eval --baseline, and export it with --policy"
        if stopped:
            remedy = "a resume repeats the test"
        self.announce("\n".join([*lines, f"verdict: none, as {kept.reason}; {remedy}"]))
        return None

    def _keep(self, by_policy: Mapping[str, Acceptance], lacking: Acceptance) -> Acceptance:
        """Store the verdicts on the policies of these names, and return the one that stands for the run's policy."""
        run = self.result.folder
        found = lacking
        try:
            verdicts = {policy_mark(run, name): one for name, one in by_policy.items()}
            own = policy_mark(run, choose(run).policy)
            found = verdicts.setdefault(own, lacking)
            return add_verdicts(run, read_run_id(run, "RUN"), verdicts)[own]
        except (OSError, ValueError, UsageError) as error:
            log.warning("%s cannot be written (%s), so export needs --policy", run / VERDICT_FILE, one_line(error))
            return found

    def _reason_to_end(self) -> str | None:
        if time.monotonic() >= self._end_s:
            return "--time-limit-s leaves no time for the acceptance test"
        return self.stop.reason and f"the acceptance test was stopped ({self.stop.reason})"

    def _try_to_plan(self) -> list[Job] | str:
        """Return a job for each condition, or why there is none."""
        try:
            return self._reason_to_end() or [prepare(options) for options in self._plan()]
        except _NotTestedError as error:
            return str(error)
        except (UsageError, OSError) as error:
            return _note_failure(error)

    def _plan(self) -> list[ProtocolOptions]:
        """Choose as many conditions, then policies, then episodes as the share allows. Raises _NotTestedError."""
        config = self._config
        environment = config.environment
        plant = self.plant
        if not (plant.step_limit or plant.episodes):
            raise _NotTestedError("no episode has ended in training, so the length of an acceptance test is not known")
        first, *others = (find_kind(in_condition(environment, one)) for one in self.plant.conditions)
        baselines = [self._baselines(kind) for kind in (first, *others)]
        rivals = max(map(len, baselines))
        length = plant.step_limit or math.ceil(self.result.total_steps / plant.agents / plant.episodes)
        lengths = [length, *(kind.describe().longest_episode or length for kind in others)]
        # Simulators that cannot be made anew repeat one episode, as a check.
        by_count = [self._steps // steps - first.traits.calls_mpi for steps in accumulate(lengths)]
        count = sum(episodes > rivals for episodes in by_count)
        if not count:
            needed = f"an episode of {length:,} steps for each of {rivals + 1} controllers"
            raise _NotTestedError(f"{needed} exceeds --acceptance-share {config.run.tested_share:g}")
        affordable = by_count[count - 1]
        policies = (MEAN, BEST_ONE) if affordable >= rivals + 2 and self._has_earlier_best() else (AUTO,)
        controllers = len(policies) + rivals
        episodes = min(affordable // controllers, config.run.eval_episodes)
        options = ProtocolOptions(
            run=self.result.folder,
            policy=policies,
            baseline=baselines[0],
            episodes=episodes,
            # A better policy may last longer than those of training.
            max_episode_steps=None if plant.step_limit else self._steps // (count * controllers * episodes),
            simulators=environment.simulators,
            env=environment.env,
            env_command=environment.env_command,
            import_=environment.import_,
            wrapper=environment.wrapper,
            base_controller=environment.base_controller,
            network=config.policy.network,
        )
        further = zip(self.plant.conditions[1:count], baselines[1:count], strict=True)
        return [options, *(replace(options, condition=(one.name,), baseline=own) for one, own in further)]

    def _baselines(self, kind: Kind) -> tuple[str, ...]:
        """Name no control in the condition of `kind`, and then the other baselines."""
        actions = self.plant.actions
        declared = kind.declared_action(actions)
        named = [*self._config.run.baseline, *filter(None, [self._config.environment.base_controller])]
        others = (name for name in named if not is_no_control(name, actions, declared))
        return tuple(dict.fromkeys([name_no_control(actions, declared), *others]))

    def _has_earlier_best(self) -> bool:
        """Return whether the best checkpoint is a rival of the newest policy."""
        members = list_members(self.result.folder)
        best = next((facts for _, facts in list_best(self.result.folder, members)), None)
        if best is None or not best.update or self._config.exchange.exchange == "none":
            return False
        return not any((one.rank, one.update) == (best.rank, best.update) for one in members)

    def _run_share(self, job: Job, rank: int, ranks: int) -> CaseResult | str:
        """Run this rank's episodes, and return them, or why they are missing."""
        if reason := self._reason_to_end():
            return reason
        monitor = _Deadlines(self.watchdog, job.config.environment.simulator_timeout_s, self._reason_to_end)
        try:
            runner = JobRunner(job, monitor, rank=rank, ranks=ranks, make=self.make)
            try:
                return runner.run_plain()
            finally:
                with monitor.around_start():
                    runner.close()
        except Exception as error:
            # A refusal of the first reset may have wrapped the request to end.
            return self._reason_to_end() or _note_failure(error)


def _note_failure(error: Exception) -> str:
    log.warning("the acceptance test has failed: %s", one_line(error))
    return "the acceptance test has failed"


def _evaluations(job: Job, parts: Sequence[CaseResult]) -> list[Evaluation]:
    """Summarise and store the episodes of a condition. The run's comparisons and charts are those of the first."""
    if not job.options.condition:
        return conclude(job, parts)
    results = summarise(job, parts)
    store_returns(job, results, f"condition {job.conditions[0].name}")
    return results


def _describe(results: Sequence[Evaluation], where: str, choice: Choice) -> list[str]:
    """Return a line on the test in one condition, and one for each controller."""
    kept = next((one for one in results if choice.is_named(one.policy)), results[0])
    steps = sum(episode.length for one in results for episode in one.episodes)
    each = f"{format_count(len(kept.episodes), 'episode')} each{where}"
    lines = [f"acceptance test: {each}, {format_count(steps, 'step')} beyond the budget"]
    width = max(len(one.policy) for one in results)
    for one in results:
        remark = "eval and export take this policy" if one is kept else ""
        if one.update is None:
            wins = sum(ours > theirs for ours, theirs in zip(kept.charged_returns, one.charged_returns, strict=True))
            remark = f"the policy is ahead in {wins} of {len(one.episodes)}"
        lines.append(f"  {one.policy:{width}}  mean return {rounded(one.mean_return):>8}  {remark}".rstrip())
    return lines
