"""gala-mpi eval --stress: all players once more under each disturbance. Local.

The undisturbed episodes give the scale of the noise, and the length to double.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gala_mpi.commands.eval.rank_evaluation import RankEvaluation
from gala_mpi.commands.eval.report import MOST_ACTUATORS
from gala_mpi.commands.eval.variants import Share, Variant, as_row, gathered
from gala_mpi.envs.disturbances import DISTURBANCES, Disturbance, Spread, obstacle, rest_of
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation
from gala_mpi.storage.stress_tests import UNDISTURBED, Row, StressTest, listed

OWN_END = "the episodes end by themselves"


@dataclass(frozen=True)
class Plan:
    """The `variants` to play, the reason for each disturbance that is `skipped`, and the note on other gains."""

    variants: Sequence[Variant]
    skipped: Mapping[Disturbance, str]
    gain_note: str


def make_plan(
    evaluation: RankEvaluation, results: Sequence[Evaluation], spreads: Sequence[Mapping[int, Spread]]
) -> Plan:
    """The plan after the undisturbed `results`, and the `spreads` of each rank."""
    deviations = _deviations({number: one for of_rank in spreads for number, one in of_rank.items()})
    variants = []
    skipped = {}
    for one in DISTURBANCES:
        try:
            variants.append(_variant(evaluation, one, deviations, _longest(results)))
        except ValueError as error:
            skipped[one] = str(error)
    return Plan(variants, skipped, _gain_note(evaluation.simulators.current.actions))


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


def _variant(evaluation: RankEvaluation, disturbance: Disturbance, deviations: Array, longest: int) -> Variant:
    """Raises ValueError, which says why the disturbance cannot be played."""
    current = evaluation.simulators.current
    if why := obstacle(disturbance, current.observations, current.actions):
        raise ValueError(why)
    if disturbance.noise and not deviations.any():
        raise ValueError("no real-valued sensor varied")
    variant = Variant(disturbance.label, evaluation.environment, evaluation.rules.max_steps, disturbance, deviations)
    if disturbance.length == 1:
        return variant
    kind = kind_of(evaluation.environment)
    steps = disturbance.length * longest
    if longest < min(kind.longest_episode() or math.inf, evaluation.rules.max_steps):
        raise ValueError(OWN_END)
    return replace(variant, environment=kind.with_episodes_of(steps), max_steps=steps)


def as_test(job: Job, plan: Plan, undisturbed: Sequence[Evaluation], shares: Sequence[Share]) -> StressTest:
    """The results of all ranks together."""
    rows = [as_row(UNDISTURBED, UNDISTURBED, undisturbed)]
    for one in DISTURBANCES:
        results, failure = gathered(job, one.label, shares)
        skipped = plan.skipped.get(one, "")
        if one.length > 1 and results and not failure and _longest(results) <= _longest(undisturbed):
            skipped = OWN_END
        if skipped:
            rows.append(Row(one.family, one.label, skipped=skipped))
        else:
            row = as_row(one.family, one.label, results, failure)
            rows.append(row if one.gain == 1 else replace(row, note=plan.gain_note))
    return StressTest(tuple(job.players), tuple(rows), job.options.greedy, job.options.episodes)


def _longest(results: Sequence[Evaluation]) -> int:
    return max(episode.length for one in results for episode in one.episodes)
