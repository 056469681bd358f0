"""Runs several controllers on the same episodes, in one or more cases.

`eval`, `evaluate` and --eval-every all use it. An operating condition or a disturbance is a case like the plain one.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gala_mpi.base.errors import UsageError
from gala_mpi.base.user_code import one_line
from gala_mpi.envs.baselines import BLOCK_SIZE, BatchController
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.making import refused
from gala_mpi.envs.simulators import Simulators, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Bools
from gala_mpi.envs.wiring import find_wiring
from gala_mpi.evaluation.episodes import EvaluatedEpisode, Round, longest_episode, rounds, seeds
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.evaluation.trajectories import GrowingRows
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.env_kwargs import has_placeholder

if TYPE_CHECKING:
    from gala_mpi.learning.policies.networks import Policy

OPENING_STEPS = 3
# Differences below this tolerance are rounding, as when a parallel solver sums in another order.
RELATIVE_TOLERANCE = 1e-6
ABSOLUTE_TOLERANCE = 1e-9
# Is called after a round's reset, with None, and after each of its steps.
Observer = Callable[[Round, Step | None], None]
log = logging.getLogger(__name__)


def make_controller(
    config: EnvironmentConfig,
    source: Policy | BatchController,
    simulators: Simulators,
    *,
    greedy: bool = True,
) -> BatchController:
    """Make a controller that takes the environment's observations, and gives actions in the environment's units.

    Args:
        config: The run's settings.
        source: A policy, which gets all stages, or a baseline, which gets the same actuators: limit and rounding.
        simulators: The simulators, whose spaces and numbers of rows and agents it is made for.
        greedy: Whether a policy takes its likeliest actions.

    Raises:
        ConfigError: The spaces do not allow a stage, or the base controller cannot be made.
    """
    wiring = find_wiring(config, simulators.observations, simulators.actions)
    if isinstance(source, BatchController):
        return wiring.around_controller(source, simulators.count, is_network=False)
    # It imports torch, which takes seconds and which baselines never need.
    from gala_mpi.evaluation.policy import NetworkController

    network = NetworkController(source, wiring.actions, agents=simulators.agents, greedy=greedy)
    return wiring.around_controller(network, simulators.count, is_network=True)


@dataclass(frozen=True)
class Case:
    """The circumstances in which all controllers run the same episodes.

    Attributes:
        environment: The settings of a rank's simulators. All cases must have the same spaces.
        episodes: The number of episodes of each controller.
        label: Its name in messages, which no other case has. That of the plain case is empty.
        max_steps: The steps after which an episode is cut; by default the simulators' own limit decides.
        records: Whether each controller's first episode keeps its trajectory.
        survives_errors: Whether an error is a result of the case, instead of ending the evaluation.
    """

    environment: EnvironmentConfig
    episodes: int
    label: str = ""
    max_steps: int | None = None
    records: bool = False
    survives_errors: bool = False

    @property
    def prefix(self) -> str:
        """The prefix of messages about this case."""
        return f"{self.label}: " if self.label else ""

    def around_controller(self, controller: BatchController, simulators: Simulators) -> BatchController:
        """Return the controller as it acts in this case. A subclass may put a disturbance around it."""
        return controller


@dataclass
class CaseResult:
    """What a rank has got in one case: the `episodes` and the first of the `errors`, by the controllers' numbers."""

    episodes: dict[int, list[EvaluatedEpisode]] = field(default_factory=dict)
    errors: dict[int, str] = field(default_factory=dict)


def count_episodes(environment: EnvironmentConfig, wanted: int, *, acts_randomly: bool) -> int:
    """Return the number of episodes to run: fewer than are `wanted` if further ones are known to repeat them."""
    starts = None if acts_randomly else find_kind(environment).describe().evaluation_starts
    return min(wanted, starts or wanted)


class Monitor:
    """Follows an evaluation, to set deadlines or to report progress. This one does nothing."""

    def begin_case(self, case: Case, episodes: int) -> None:
        """Note that this rank is about to run `episodes` of the case, those of all controllers together."""

    def end_round(self, episodes: int) -> None:
        """Note that further `episodes` have ended."""

    def around_start(self) -> AbstractContextManager[object]:
        """Return the context in which simulators are made."""
        return nullcontext()

    def around_call(self, steps: int) -> AbstractContextManager[object]:
        """Return the context of a reset or a step, which follows `steps` others of its round."""
        return nullcontext()


class SimulatorDeadlines(Monitor):
    """Ends the process if a simulator does not start, or does not answer, within `timeout_s`."""

    def __init__(self, watchdog: Watchdog, timeout_s: float, setting: str = "--simulator-timeout-s") -> None:
        self._watchdog = watchdog
        self._timeout_s = timeout_s
        self._setting = setting
        self._prefix = ""

    def begin_case(self, case: Case, episodes: int) -> None:
        """Name the case in later messages."""
        self._prefix = case.prefix

    def around_start(self) -> AbstractContextManager[object]:
        """Return the deadline for making simulators."""
        limit_s = IMPORTS_WITHIN_S + self._timeout_s
        message = f"a simulator has not started within {limit_s:g} s ({self._setting})"
        return self._watchdog.limit(limit_s, message, renewed=True)

    def around_call(self, steps: int) -> AbstractContextManager[object]:
        """Return the deadline of a reset or a step."""
        message = f"{self._prefix}a simulator: no answer within {self._timeout_s:g} s ({self._setting})"
        return self._watchdog.limit(self._timeout_s, message, renewed=True)


class _Series(NamedTuple):
    """Some of a case's rounds, which the controller of this number runs in their order on new simulators."""

    controller: int
    rounds: list[range]


class Evaluator:
    """Runs controllers in cases, each controller on new simulators and with the same seeds.

    Args:
        simulators: Those of this rank. `close` frees them.
        seed: The same seed gives the same episodes.
        monitor: Follows all that takes time.
        greedy: Whether policies take their likeliest actions, as exported ones do.
        is_untried: Whether the environment has never been reset, so that a failure to begin is a ConfigError.
    """

    def __init__(
        self, simulators: FreshSimulators, seed: int, monitor: Monitor, *, greedy: bool = True, is_untried: bool = False
    ) -> None:
        self.simulators = simulators
        self._seed = seed
        self._monitor = monitor
        self._greedy = greedy
        self._is_untried = is_untried
        self._opening: _Opening | None = None
        self._can_replay = False
        self._has_tried_reuse = False

    def evaluate(
        self,
        controllers: Sequence[Policy | BatchController],
        cases: Sequence[Case],
        *,
        rank: int = 0,
        ranks: int = 1,
        observers: Sequence[Observer] = (),
    ) -> dict[str, CaseResult]:
        """Run this rank's part of each case, and return the results by the cases' labels.

        Args:
            controllers: Policies and baselines. They get the stages that the settings name, such as a rate limit.
            cases: They run in this order.
            rank: This rank's number among those that share the cases.
            ranks: How many share them.
            observers: They follow the rounds of the first controller.

        Raises:
            UsageError: Simulators cannot be made, or a controller fails. What a simulator raises is passed on.
        """
        results = {}
        for case in cases:
            assignment = self._assign(case, len(controllers), rank, ranks)
            self._monitor.begin_case(case, sum(len(numbers) for series in assignment for numbers in series.rounds))
            result = results[case.label] = CaseResult()
            for number, own_rounds in assignment:
                self._renew(case)
                try:
                    episodes = self._run_series(controllers[number], case, own_rounds, () if number else observers)
                except Exception as error:
                    self._survive(case, error)
                    result.errors.setdefault(number, one_line(error))
                else:
                    result.episodes.setdefault(number, []).extend(episodes)
        return results

    def check_replay(self) -> None:
        """Take the first steps again, with the same seeds and actions, and warn if they go another way.

        They run on the simulators that a further controller would get. Simulators that are `kept` repeat their whole
        first episode, since they are never replaced. After a restart, which changes the seeds, nothing is checked.
        """
        opening = self._opening
        if opening is None or not self._can_replay:
            return
        self._renew(opening.case)
        if self.simulators.repeats or self._replays(opening) or self.simulators.current.supervisor.restarts.events:
            return
        state = "that its reset does not restore" if self.simulators.kept else "outside its instance"
        log.warning(
            "the episodes that are compared were not the same: equal seeds and actions gave other results later on. "
            "The simulator keeps state %s, such as its time, or draws numbers that no seed fixes; "
            "let reset restore all state and use its seed",
            state,
        )

    def close(self) -> None:
        """Free the simulators, unless that is done."""
        self.simulators.close()

    def _assign(self, case: Case, controllers: int, rank: int, ranks: int) -> list[_Series]:
        """Deal the rounds into series, and return those of `rank`. Rank 0 begins with the first controller's first.

        All controllers get the same series, so an episode meets the same history under each, on whichever rank.
        """
        environment = case.environment
        # Full rounds come first, as they may alternate with short ones.
        ordered = sorted(rounds(case.episodes, environment.simulators), key=len, reverse=True)
        arguments = (*environment.env_kwargs, *find_kind(environment).conditions()[0].changes)
        if self.simulators.current.chain.knows_instance or any(map(has_placeholder, arguments)):
            # Its index may change a simulator's episodes, and two that run at once cannot share one, as it may name a
            # port. So all controllers run a series on the same rank.
            return [_Series(number, ordered[rank::ranks]) for number in range(controllers) if rank < len(ordered)]
        # Use the fewest series that the ranks can share equally, since each series starts new simulators.
        count = min(ranks // math.gcd(ranks, controllers), len(ordered))
        every = [_Series(number, ordered[first::count]) for first in range(count) for number in range(controllers)]
        return every[rank::ranks]

    def _replays(self, opening: _Opening) -> bool:
        """Return whether the current simulators give the same results again in the first steps."""
        simulators = self.simulators.current
        transcriber = simulators.transcriber
        simulators.transcriber = None
        again = _Opening(opening.case, opening.numbers, len(opening.actions))
        shortened = replace(opening.case, max_steps=len(opening.actions), records=False)
        self._run_round(_Replay(opening.actions.to_array()), shortened, opening.numbers, [again.observe])
        simulators.transcriber = transcriber
        return again.is_like(opening)

    def _try_reuse(self, case: Case) -> None:
        """Find out once whether used simulators can serve further controllers, which spares starting their workers."""
        opening = self._opening
        if opening is None or self._has_tried_reuse:
            return
        self._has_tried_reuse = True
        environment = opening.case.environment
        # A wrapper may keep state across episodes.
        forgets = find_kind(environment).traits.forgets_episodes and not environment.wrapper
        is_sound = self._can_replay and not (
            self.simulators.has_failed or self.simulators.current.supervisor.restarts.events
        )
        if forgets and is_sound and case.environment == environment:
            self.simulators.repeats = self._replays(opening)

    def _renew(self, case: Case) -> None:
        self._try_reuse(case)
        try:
            with self._monitor.around_start():
                self.simulators.renew(case.environment)
        except UsageError as error:
            if not case.label:
                raise
            raise UsageError(f"{case.prefix}{error}") from error

    def _survive(self, case: Case, error: Exception) -> None:
        """Prepare to continue after the error, or raise it."""
        if not case.survives_errors:
            raise error
        if not find_kind(case.environment).traits.can_be_remade:
            log.warning("%san episode fails, and the simulator cannot be made again", case.prefix)
            raise error
        log.warning("%s%s", case.prefix, one_line(error))
        self.simulators.has_failed = True

    def _run_series(
        self, source: Policy | BatchController, case: Case, own_rounds: Sequence[range], observers: Sequence[Observer]
    ) -> list[EvaluatedEpisode]:
        kind = find_kind(case.environment)
        simulators = self.simulators.current
        controller = make_controller(case.environment, source, simulators, greedy=self._greedy)
        controller = case.around_controller(controller, simulators)
        episodes = []
        for numbers in own_rounds:
            if self._opening is None and not kind.traits.resets_exactly:
                self._opening = _Opening(case, numbers, math.inf if self.simulators.kept else OPENING_STEPS)
                ended = self._run_round(controller, case, numbers, [*observers, self._opening.observe])
                self._can_replay = not simulators.supervisor.restarts.events
            else:
                ended = self._run_round(controller, case, numbers, observers)
            episodes += [self._repeat(controller, case, one) if one.crashes else one for one in ended]
            self._monitor.end_round(len(numbers))
        return [replace(one, failed=one.failed or kind.traits.has_failed(one.values)) for one in episodes]

    def _repeat(self, controller: BatchController, case: Case, crashed: EvaluatedEpisode) -> EvaluatedEpisode:
        """Run the seed of a crashed episode again. If it crashes again, it counts as a failure."""
        (again,) = self._run_round(controller, case, range(crashed.number, crashed.number + 1), ())
        return replace(again, crashes=crashed.crashes + again.crashes, failed=again.crashes > 0)

    def _run_round(
        self, controller: BatchController, case: Case, numbers: range, observers: Sequence[Observer]
    ) -> list[EvaluatedEpisode]:
        simulators = self.simulators.current
        round_ = Round(
            controller,
            simulators,
            max_steps=case.max_steps or longest_episode(case.environment, simulators),
            around_call=self._monitor.around_call,
            numbers=numbers,
            records=case.records and numbers.start == 0,
        )
        with refused(case.environment.env) if self._is_untried and not case.survives_errors else nullcontext():
            round_.reset(*self._seeds(case, numbers.start))
        self._is_untried = False
        for observe in observers:
            observe(round_, None)
        for step in round_.steps():
            for observe in observers:
                observe(round_, step)
        return round_.episodes

    def _seeds(self, case: Case, number: int) -> tuple[int, int]:
        """Derive the seeds of an episode's simulator, and of the noise in its block."""
        block, place = divmod(number, BLOCK_SIZE)
        first_seed, noise_seed = seeds(self._seed, block)
        if find_kind(case.environment).describe().evaluation_starts:
            # Such starts are taken in turn, so the seeds must be consecutive across blocks too.
            return seeds(self._seed, 0)[0] + number, noise_seed
        return first_seed + place, noise_seed


class _Opening:
    """Records the first round: the actions and rewards of up to `most_steps`, and the first few observations."""

    def __init__(self, case: Case, numbers: range, most_steps: float) -> None:
        self.case = case
        self.numbers = numbers
        self._most_steps = most_steps
        self.actions = GrowingRows()
        self._rewards = GrowingRows()
        self._observations: list[Array] = []

    def observe(self, _round: Round, step: Step | None) -> None:
        if step is None or len(self.actions) >= self._most_steps:
            return
        assert step.applied_actions is not None
        self.actions.extend(step.applied_actions[None])
        # Infinity marks the rows that have no reward.
        self._rewards.extend(np.where(step.valid, step.rewards, np.inf)[None])
        if len(self.actions) <= OPENING_STEPS:
            self._observations.append(step.observations[step.valid & ~step.over])

    @property
    def results(self) -> list[Array]:
        return [self._rewards.to_array(), *self._observations]

    def is_like(self, other: _Opening) -> bool:
        return len(self.actions) == len(other.actions) and all(
            own.shape == theirs.shape and np.allclose(own, theirs, RELATIVE_TOLERANCE, ABSOLUTE_TOLERANCE)
            for own, theirs in zip(self.results, other.results, strict=True)
        )


class _Replay(BatchController):
    """Replays recorded actions. If a restart prolongs the episode, it repeats the last one."""

    def __init__(self, actions: Array) -> None:
        self._actions = iter(actions)
        self._last = actions[-1]

    def act(self, observations: Array, where: Bools) -> Array:
        return next(self._actions, self._last)
