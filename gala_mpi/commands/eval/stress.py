"""gala-mpi eval --stress: all players once more under each disturbance.

The undisturbed episodes come first. They give the scale of the noise, the length to double, and the cost of the rest.
Where they leave ranks idle, those form further crews, and the crews share the disturbances.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gala_mpi.commands.eval.rank_evaluation import Failures, Played, RankEvaluation, summarised
from gala_mpi.envs.spaces import Array
from gala_mpi.inference.disturbances import DISTURBANCES, OWN_END, Disturbance
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation
from gala_mpi.storage.comparisons import outcome
from gala_mpi.storage.stress_tests import UNDISTURBED, Condition, StressTest
from gala_mpi.units import count_of, duration

# What a rank has played.
Share = dict[Disturbance, tuple[Played, Failures]]


@dataclass(frozen=True)
class Plan:
    """What rank 0 tells all ranks.

    Attributes:
        skipped: The reason for each disturbance that is not played.
        deviations: Those of the sensors.
        longest: The steps of the longest undisturbed episode.
        crew: How many ranks the undisturbed episodes kept busy.
        crews: How many such sets of ranks play side by side.
    """

    skipped: Mapping[Disturbance, str]
    deviations: Array
    longest: int
    crew: int
    crews: int

    @property
    def disturbances(self) -> list[Disturbance]:
        """Those that are played."""
        return [one for one in DISTURBANCES if one not in self.skipped]

    def of_crew(self, number: int) -> list[Disturbance]:
        """A crew's share. Longer episodes come last, as they change its simulators for good."""
        return self.disturbances[number :: self.crews] if number < self.crews else []


def make_plan(evaluation: RankEvaluation, results: Sequence[Evaluation], busy_ranks: int, size: int) -> Plan:
    """The plan for `size` ranks, after the undisturbed `results`. Local, on rank 0."""
    longest = _longest(results)
    skipped = {one: why for one in DISTURBANCES if (why := evaluation.obstacle(one, longest))}
    return Plan(skipped, evaluation.spread.deviations(), longest, busy_ranks, size // busy_ranks)


def forecast(plan: Plan, results: Sequence[Evaluation], undisturbed_s: float) -> str:
    """What the plan will cost, if episodes stay as long as they were."""
    steps = sum(episode.length for one in results for episode in one.episodes)
    passes = sum(one.length for one in plan.disturbances)
    most_passes = max(sum(one.length for one in plan.of_crew(crew)) for crew in range(plan.crews))
    ranks = plan.crew * min(plan.crews, len(plan.disturbances))
    return (
        f"stress test: {count_of(len(plan.disturbances), 'condition')}, about {passes * steps:,} more steps and "
        f"{duration(math.ceil(most_passes * undisturbed_s))} on {count_of(ranks, 'rank')}"
    )


def play_share(evaluation: RankEvaluation, plan: Plan, rank: int) -> Share:
    """This rank's episodes under each disturbance of its crew. Then it closes. Local. Raises UsageError."""
    crew, position = divmod(rank, plan.crew)
    share = evaluation.share_at(position, plan.crew)
    with contextlib.closing(evaluation):
        return {one: evaluation.play_disturbed(one, share, plan.deviations, plan.longest) for one in plan.of_crew(crew)}


def as_test(job: Job, plan: Plan, undisturbed: Sequence[Evaluation], shares: Sequence[Share]) -> StressTest:
    """The results of all ranks together."""
    conditions = [_with_results(Condition(UNDISTURBED, UNDISTURBED), undisturbed)]
    conditions += [_condition(job, plan, one, [own[one] for own in shares if one in own]) for one in DISTURBANCES]
    return StressTest(tuple(job.players), tuple(conditions), job.options.greedy, job.options.episodes)


def _condition(job: Job, plan: Plan, disturbance: Disturbance, parts: Sequence[tuple[Played, Failures]]) -> Condition:
    """It has returns only if all episodes were played: the mean of those that did not fail would flatter."""
    condition = Condition(disturbance.family, disturbance.label, skipped=plan.skipped.get(disturbance, ""))
    if failures := {number: text for _, own in parts for number, text in own.items()}:
        names = " and ".join(job.players[number] for number in sorted(failures))
        condition = replace(condition, failure=f"{names}: {failures[min(failures)]}")
    played = [own for own, _ in parts]
    if sum(map(len, played)) < len(job.players) * job.options.episodes:
        return condition
    results = summarised(job, played)
    if disturbance.length > 1 and not failures and _longest(results) <= plan.longest:
        return replace(condition, skipped=OWN_END)
    return _with_results(condition, results)


def _longest(results: Sequence[Evaluation]) -> int:
    return max(episode.length for one in results for episode in one.episodes)


def _with_results(condition: Condition, results: Sequence[Evaluation]) -> Condition:
    outcomes = tuple(outcome(gain.low, gain.high) for gain in results[0].differences.values())
    return replace(condition, returns=tuple(one.mean_return for one in results), outcomes=outcomes)
