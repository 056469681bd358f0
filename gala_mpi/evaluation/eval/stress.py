"""gala-mpi eval --stress: all players once more under each disturbance. Local.

The undisturbed episodes give the scale of the noise, and the length to double.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from gala_mpi.control.disturbances import DISTURBANCES, Disturbance, Spread, obstacle, rest_of
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.evaluation.episodes import Round
from gala_mpi.evaluation.eval.cases import ByRank, as_row, gathered
from gala_mpi.evaluation.eval.report import MOST_ACTUATORS
from gala_mpi.evaluation.evaluator import Case
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation
from gala_mpi.runs.stress_tests import UNDISTURBED, Row, StressTest, listed

OWN_END = "the episodes end by themselves"


class Spreads:
    """Measures how the observations vary in each episode that it observes, `by_episode` number."""

    def __init__(self) -> None:
        self.by_episode: dict[int, Spread] = {}

    def observe(self, round_: Round, step: Step | None) -> None:
        """Begin a round, or add one of its steps."""
        if step is None:
            size = math.prod(round_.simulators.observations.shape)
            self.by_episode |= {number: Spread(size) for number in round_.numbers}
            return
        agents = round_.simulators.agents
        playing = step.valid & ~step.over
        for index, number in enumerate(round_.numbers):
            rows = slice(index * agents, (index + 1) * agents)
            self.by_episode[number].note(step.observations[rows][playing[rows]])


@dataclass(frozen=True)
class Plan:
    """The `cases` to play, the reason for each disturbance that is `skipped`, and the note on other gains."""

    cases: Sequence[Case]
    skipped: Mapping[Disturbance, str]
    gain_note: str


def make_plan(plain: Case, simulators: Simulators, results: Sequence[Evaluation], spreads: Sequence[Spreads]) -> Plan:
    """Plan the disturbances.

    Args:
        plain: The undisturbed case.
        simulators: Those that have played it.
        results: Its results.
        spreads: What each rank has measured of the first player's observations in it.
    """
    deviations = _deviations({number: one for of_rank in spreads for number, one in of_rank.by_episode.items()})
    undisturbed = replace(plain, deviations=deviations, records=False, survives_errors=True)
    cases = []
    skipped = {}
    for one in DISTURBANCES:
        try:
            cases.append(_disturb(undisturbed, one, simulators, _longest(results)))
        except ValueError as error:
            skipped[one] = str(error)
    return Plan(cases, skipped, _gain_note(simulators.actions))


def _gain_note(actions: Actions) -> str:
    """Names the actuators whose gain does not scale from 0; empty if there are none."""
    rests = [] if actions.choices else rest_of(actions).ravel().tolist()
    named = [f"{rest:g} for {actions.signal(index).label}" for index, rest in enumerate(rests) if rest]
    if len(named) > MOST_ACTUATORS:
        named[MOST_ACTUATORS:] = [f"likewise for {len(named) - MOST_ACTUATORS:,} more"]
    meaning = "An actuator's percentage scales its distance from the middle of a range without 0"
    return f"{meaning}: from {listed(named)}." if named else ""


def _deviations(by_episode: Mapping[int, Spread]) -> Array:
    """Over all episodes in their order, so that the sums do not depend on the number of ranks."""
    whole, *others = (by_episode[number] for number in sorted(by_episode))
    for other in others:
        whole.add(other)
    return whole.deviations()


def _disturb(plain: Case, disturbance: Disturbance, simulators: Simulators, longest: int) -> Case:
    """Make the case of a disturbance. Raises ValueError, which says why it cannot be played."""
    if why := obstacle(disturbance, simulators.observations, simulators.actions):
        raise ValueError(why)
    if disturbance.noise and not np.any(plain.deviations):
        raise ValueError("no real-valued sensor varied")
    case = replace(plain, label=disturbance.label, disturbance=disturbance)
    if disturbance.length == 1:
        return case
    kind = kind_of(plain.environment)
    steps = disturbance.length * longest
    if longest < min(kind.longest_episode() or math.inf, plain.max_steps or math.inf):
        raise ValueError(OWN_END)
    return replace(case, environment=kind.with_episodes_of(steps), max_steps=steps)


def as_test(job: Job, plan: Plan, undisturbed: Sequence[Evaluation], by_rank: ByRank) -> StressTest:
    """The results of all ranks together."""
    rows = [as_row(UNDISTURBED, UNDISTURBED, undisturbed)]
    for one in DISTURBANCES:
        results, failure = gathered(job, one.label, by_rank)
        skipped = plan.skipped.get(one, "")
        if one.length > 1 and results and _longest(results) <= _longest(undisturbed):
            skipped = OWN_END
        if skipped:
            rows.append(Row(one.family, one.label, skipped=skipped))
        else:
            row = as_row(one.family, one.label, results, failure)
            rows.append(row if one.gain == 1 else replace(row, note=plan.gain_note))
    return StressTest(tuple(job.players), tuple(rows), job.options.greedy, len(undisturbed[0].episodes))


def _longest(results: Sequence[Evaluation]) -> int:
    return max(episode.length for one in results for episode in one.episodes)
