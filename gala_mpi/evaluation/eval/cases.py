"""The further cases of `eval`, which are operating conditions and disturbances: who plays them, and their rows.

The plain case comes first, and tells the cost of the rest. Where it leaves ranks idle, those form further groups, and
the groups share the cases.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gala_mpi.evaluation.evaluator import Case, CaseResult
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation, plant_failures, summarise
from gala_mpi.runs.stress_tests import Row, listed
from gala_mpi.units import count_of, duration

# What each rank has played, by the labels of the cases.
ByRank = Sequence[Mapping[str, CaseResult]]
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class RankGroups:
    """The job's ranks, as `count` groups of the `size` that the plain case has kept busy."""

    size: int
    count: int

    def share(self, cases: Sequence[Case], group: int) -> Sequence[Case]:
        """Return the cases that the group of this number plays."""
        return cases[group :: self.count] if group < self.count else []


def forecast(cases: Sequence[Case], groups: RankGroups, plain: Sequence[Evaluation], plain_s: float) -> str:
    """Say what the cases will cost, if their episodes last as long as the `plain` ones, which took `plain_s`."""

    def passes(some: Sequence[Case]) -> float:
        episodes = sum(one.episodes * (one.disturbance.length if one.disturbance else 1) for one in some)
        return episodes / len(plain[0].episodes)

    steps = round(sum(episode.length for one in plain for episode in one.episodes) * passes(cases))
    most_passes = max(passes(groups.share(cases, group)) for group in range(groups.count))
    ranks = groups.size * min(groups.count, len(cases))
    return (
        f"{count_of(len(cases), 'further evaluation case')}: about {steps:,} more steps and "
        f"{duration(math.ceil(most_passes * plain_s))} on {count_of(ranks, 'rank')}"
    )


def gathered(job: Job, label: str, by_rank: ByRank) -> tuple[list[Evaluation], str]:
    """Return the results of all ranks in a case, and its first error or else the empty text.

    After an error there are no results: the mean of the other episodes would flatter. It warns of failures of a plant,
    whose episodes do count.
    """
    parts = [results[label] for results in by_rank if label in results]
    if errors := {number: text for part in parts for number, text in part.errors.items()}:
        names = listed([job.players[number] for number in sorted(errors)])
        return [], f"{names}: {job.redact(errors[min(errors)])}"
    results = summarise(job, parts) if parts else []
    for warning in (text for one in results for text in plant_failures(one)):
        log.warning("%s: %s", label, warning)
    return results, ""


def as_row(family: str, label: str, results: Sequence[Evaluation], failure: str = "") -> Row:
    """Return the mean returns of all players, and how the first one compares with its baselines."""
    outcomes = tuple(results[0].outcomes.values()) if results else ()
    returns = tuple(one.mean_return for one in results)
    return Row(family, label, returns, outcomes, failure=failure, failed_episodes=results[0].failures if results else 0)
