"""gala-mpi eval: all players once more in each operating condition but the first. Local."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from gala_mpi.envs.conditions import in_condition
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.evaluation.eval.cases import ByRank, as_row, gathered
from gala_mpi.evaluation.evaluator import Case
from gala_mpi.evaluation.players import episodes_in
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation
from gala_mpi.runs.condition_tests import TRAINED, UNSEEN, ConditionTest
from gala_mpi.runs.stress_tests import Row
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition


def make_cases(job: Job, plain: EnvironmentConfig) -> list[Case]:
    """Make a case of each condition but the first, with the layout of the `plain` simulators."""
    cases = []
    for condition in job.conditions[1:]:
        environment = in_condition(plain, condition)
        episodes = episodes_in(job, environment)
        cases.append(
            Case(environment, episodes, _label(condition), job.options.max_episode_steps, survives_errors=True)
        )
    return cases


def as_test(job: Job, plain: Sequence[Evaluation], by_rank: ByRank) -> ConditionTest:
    """The results of all ranks together."""
    first, *others = job.conditions
    rows = [_row(job, first, plain)]
    rows += [_row(job, one, *gathered(job, _label(one), by_rank)) for one in others]
    return ConditionTest(tuple(job.players), tuple(rows), job.options.greedy, len(plain[0].episodes))


def _row(job: Job, condition: Condition, results: Sequence[Evaluation], failure: str = "") -> Row:
    row = as_row(_family(condition), condition.name, results, failure)
    return replace(row, steps=_duration(job, condition, results))


def _duration(job: Job, condition: Condition, results: Sequence[Evaluation]) -> int:
    """The limit of its episodes' steps; without one, the length that they all have; or else 0."""
    if limit := kind_of(in_condition(job.config.environment, condition)).longest_episode():
        return min(limit, job.options.max_episode_steps or limit)
    lengths = {episode.length for one in results for episode in one.episodes}
    return lengths.pop() if len(lengths) == 1 else 0


def _label(condition: Condition) -> str:
    return f"condition {condition.name}"


def _family(condition: Condition) -> str:
    return UNSEEN if condition.unseen else TRAINED
