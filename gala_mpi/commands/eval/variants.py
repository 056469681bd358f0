"""Variants of an evaluation: the same players and seeds once more, with other settings or under a disturbance. Local.

The plain episodes come first, and tell the cost of the rest. Where they leave ranks idle, those form further crews, and
the crews share the variants.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gala_mpi import output
from gala_mpi.commands.eval.rank_evaluation import Played, RankEvaluation, summarised
from gala_mpi.commands.eval.shares import Series
from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.disturbances import Disturbance
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.spaces import Array
from gala_mpi.errors import UsageError
from gala_mpi.inference.baselines import Baseline
from gala_mpi.inference.deployed import in_own_units
from gala_mpi.inference.disturbances import Disturbed
from gala_mpi.inference.episodes import longest_episode
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation, plant_failures
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.storage.comparisons import outcome
from gala_mpi.storage.stress_tests import Row, listed
from gala_mpi.units import count_of, duration
from gala_mpi.user_code import one_line

# By the number of a player: the first error that it has met.
Failures = dict[int, str]
# What a rank has played, by the labels of the variants.
Share = dict[str, tuple[Played, Failures]]
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Variant:
    """How some episodes differ from the plain ones.

    Attributes:
        label: Its name in messages. No two variants have the same.
        environment: The settings of a rank's simulators, which must give the same spaces.
        max_steps: The steps after which an episode is cut; by default the simulators' own limit decides.
        disturbance: What comes between the players and the simulators.
        deviations: Those of the sensors, by which a disturbance's noise is scaled.
    """

    label: str
    environment: EnvironmentConfig
    max_steps: int | None = None
    disturbance: Disturbance | None = None
    deviations: Array | None = None

    @property
    def cost(self) -> int:
        """Its steps, as a multiple of the plain ones."""
        return self.disturbance.length if self.disturbance else 1


@dataclass(frozen=True)
class Crews:
    """The job's ranks, as `count` sets of the `size` that the plain episodes have kept busy."""

    size: int
    count: int

    def share(self, variants: Sequence[Variant], crew: int) -> Sequence[Variant]:
        """The variants that the crew of this number plays."""
        return variants[crew :: self.count] if crew < self.count else []


def forecast(variants: Sequence[Variant], crews: Crews, plain: Sequence[Evaluation], plain_s: float) -> str:
    """What the variants will cost, if their episodes last as long as the `plain` ones, which took `plain_s`."""
    steps = sum(episode.length for one in plain for episode in one.episodes) * sum(one.cost for one in variants)
    most_passes = max(sum(one.cost for one in crews.share(variants, crew)) for crew in range(crews.count))
    ranks = crews.size * min(crews.count, len(variants))
    return (
        f"still to play: {count_of(len(variants), 'variant')}, about {steps:,} more steps and "
        f"{duration(math.ceil(most_passes * plain_s))} on {count_of(ranks, 'rank')}"
    )


def play_share(evaluation: RankEvaluation, variants: Sequence[Variant], crews: Crews, rank: int) -> Share:
    """This rank's episodes in each variant of its crew. Then it closes the evaluation. Raises UsageError."""
    crew, position = divmod(rank, crews.size)
    series = evaluation.share_at(position, crews.size)
    with contextlib.closing(evaluation):
        return {one.label: VariantEvaluation(evaluation, one).play(series) for one in crews.share(variants, crew)}


class VariantEvaluation:
    """One variant on a rank. It borrows the simulators and the players of the `plain` evaluation, once that is over."""

    def __init__(self, plain: RankEvaluation, variant: Variant) -> None:
        self._plain = plain
        self._variant = variant
        self._simulators = plain.simulators
        self._progress = plain.progress
        self._prefix = f"{variant.label}: "

    def play(self, share: Sequence[Series]) -> tuple[Played, Failures]:
        """The episodes of these series. Nothing is shown or recorded. Raises UsageError if no simulator can be made.

        A failure ends only its series, if the simulators can be made again.
        """
        found: Played = []
        failures: Failures = {}
        self._progress.begin(share, self._prefix)
        for series in share:
            played, failure = self._try_series(series)
            found += played
            if failure:
                log.warning("%s%s", self._prefix, failure)
                failures.setdefault(series.player, failure)
        return found, failures

    def _try_series(self, series: Series) -> tuple[Played, str]:
        """Its episodes, and the first failure or else the empty text. A restart is one: it hides an episode."""
        try:
            with self._progress.starting():
                self._simulators.renew(self._variant.environment)
        except UsageError as error:
            raise UsageError(f"{self._prefix}{error}") from error
        self._simulators.current.take_restarts()
        try:
            played = self._play_series(series)
        except Exception as error:
            if not kind_of(self._variant.environment).can_be_remade:
                output.complain(f"{self._prefix}an episode fails, and the simulator cannot be made again")
                raise
            self._simulators.has_failed = True
            return [], one_line(error)
        restarts = self._simulators.current.take_restarts()
        return played, restarts[0].reason if restarts else ""

    def _play_series(self, series: Series) -> Played:
        variant = self._variant
        steps = variant.max_steps or longest_episode(variant.environment, self._simulators.current)
        rules = replace(self._plain.rules, max_steps=steps, records=False)
        player = self._player(series.player)
        found: Played = []
        for block, places in series.rounds:
            episodes = self._simulators.play(player, rules, block, places, self._progress.step)
            found += [(series.player, episode) for episode in episodes]
            self._progress.played += len(places)
        return found

    def _player(self, number: int) -> Policy | Baseline:
        variant = self._variant
        player = self._plain.players[number]
        if variant.disturbance is None:
            return player
        assert variant.deviations is not None
        current = self._simulators.current
        own = in_own_units(variant.environment, player, current, greedy=self._plain.rules.greedy)
        return Disturbed(own, variant.disturbance, current.observations, current.actions, variant.deviations)


def gathered(job: Job, label: str, shares: Sequence[Share]) -> tuple[list[Evaluation], str]:
    """The results of all ranks in a variant, and its first failure or else the empty text.

    There are results only if all episodes were played: the mean of those that did not fail would flatter.
    It warns of failures of a plant, whose episodes do count.
    """
    parts = [share[label] for share in shares if label in share]
    failure = ""
    if failures := {number: text for _, own in parts for number, text in own.items()}:
        names = listed([job.players[number] for number in sorted(failures)])
        failure = f"{names}: {failures[min(failures)]}"
    played = [own for own, _ in parts]
    is_whole = sum(map(len, played)) == len(job.players) * job.options.episodes
    results = summarised(job, played) if is_whole else []
    for warning in (text for one in results for text in plant_failures(job, one)):
        log.warning("%s: %s", label, warning)
    return results, failure


def as_row(family: str, label: str, results: Sequence[Evaluation], failure: str = "") -> Row:
    """The mean returns of all players, and how the first one compares with its baselines."""
    gains = results[0].differences.values() if results else ()
    outcomes = tuple(outcome(gain.low, gain.high) for gain in gains)
    return Row(family, label, tuple(one.mean_return for one in results), outcomes, failure=failure)
