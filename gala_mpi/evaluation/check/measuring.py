"""Measures what the calls of one simulator cost and give, in episodes that the evaluation's loop runs."""

from __future__ import annotations

import contextlib
import math
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import numpy as np

from gala_mpi.control.controllers import BatchController
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import refused
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Bools
from gala_mpi.envs.trial_progress import hang_limit_s
from gala_mpi.evaluation.deployed import make_controller
from gala_mpi.evaluation.episodes import Round
from gala_mpi.evaluation.evaluator import Monitor
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import SimulatorError

# From the number of the step and the observations (agents, ...) to actions (agents, ...) in the environment's units.
Chooser = Callable[[int, Array], Array]


@dataclass(frozen=True)
class Moment:
    """What a reset or a step gave, for each agent. A reset has neither `actions` (agents, ...) nor `rewards` (agents,).

    `observations` (agents, n) are None where the episode has ended, and there is no last one.
    """

    observations: Array | None
    actions: Array | None = None
    rewards: Array | None = None
    ended: bool = False


@dataclass
class TrialEpisode:
    """An episode as far as it was run. `rewards` has the mean over the agents for each step."""

    rewards: list[float] = field(default_factory=list)
    terminated: bool = False
    truncated: bool = False
    succeeded: bool = False
    """Whether the environment has set is_success."""
    failed: bool = False
    """Whether a task file's plant has failed, which is charged so that it never pays."""


class SignalRange:
    """The least and the greatest value of each of n signals."""

    def __init__(self, count: int) -> None:
        self.low = np.full(count, np.inf)
        self.high = np.full(count, -np.inf)

    def add(self, rows: Array) -> None:
        """Take in rows (N, n)."""
        if len(rows):
            np.minimum(self.low, rows.min(0), out=self.low)
            np.maximum(self.high, rows.max(0), out=self.high)


class _ChooserController(BatchController):
    """Takes the actions of a `Chooser`."""

    def __init__(self, choose: Chooser) -> None:
        self._choose = choose
        self._steps = 0

    def act(self, observations: Array, where: Bools) -> Array:
        self._steps += 1
        return self._choose(self._steps - 1, observations)


class Meter:
    """Runs episodes of one simulator, and keeps what its calls cost and gave.

    Args:
        config: The environment. Under its rate limit, actions move towards the chosen ones as fast as it allows.
        simulators: The one simulator.
        clock: Gives seconds.
        monitor: Gives each reset and step its deadline.
    """

    def __init__(
        self, config: EnvironmentConfig, simulators: Simulators, clock: Callable[[], float], monitor: Monitor
    ) -> None:
        self.config = config
        self.simulators = simulators
        self.clock = clock
        self._monitor = monitor
        self._slowest_s = 0.0
        self.observed = SignalRange(math.prod(simulators.observations.unmasked.shape))
        self.applied = SignalRange(simulators.actions.count)
        self.rewarded = SignalRange(1)
        self.reset_times_s: list[float] = []
        self.step_times_s: list[float] = []
        self.seeds: set[int] = set()
        self.outcomes: list[TrialEpisode] = []
        self.call = ""
        """The latest call of the simulator, in words."""
        self.end_s = math.inf
        """When all episodes must be over, by the clock."""

    def can_begin(self, deadline_s: float) -> bool:
        """Return whether a reset and a step are likely to end before the deadline. The first episode always may."""
        return not self.step_times_s or self.clock() + self.reset_times_s[-1] + self.step_times_s[-1] < deadline_s

    def episode(self, seed: int, choose: Chooser, most_steps: int, deadline_s: float) -> Iterator[Moment]:
        """Run an episode, and yield its reset and its steps. Raises what the simulator raises.

        A restart of the simulator ends the episode, without the broken step.

        Args:
            seed: Seeds the reset.
            choose: Chooses the actions.
            most_steps: The steps after which the episode is cut.
            deadline_s: No step but the first is taken if it is likely to end later. The steps may take as long as the
                reset did, though, if that is before `end_s`.
        """
        outcome = TrialEpisode()

        def timed(steps: int) -> contextlib.AbstractContextManager[None]:
            if self.outcomes and self.outcomes[-1] is outcome:
                return self._timed(self.step_times_s, f"step {steps + 1:,} of the episode with seed {seed}")
            return self._timed(self.reset_times_s, f"the reset with seed {seed}")

        controller = make_controller(self.config, _ChooserController(choose), self.simulators)
        episode = Round(controller, self.simulators, max_steps=most_steps, around_call=timed)
        observations = episode.reset(seed)
        deadline_s = min(max(deadline_s, self.clock() + self.reset_times_s[-1]), self.end_s)
        self.seeds.add(seed)
        self.outcomes.append(outcome)
        yield Moment(self._noted(observations))
        for step in episode.steps():
            if not step.valid.any():
                return
            yield self._measured(step, outcome)
            if self.clock() + self.step_times_s[-1] > deadline_s:
                return

    def _measured(self, step: Step, outcome: TrialEpisode) -> Moment:
        assert step.applied_actions is not None
        actions = step.applied_actions.copy()
        rewards = np.where(step.valid, step.raw_rewards, 0).astype(float)
        self.applied.add(actions.reshape(len(actions), -1)[step.valid])
        self.rewarded.add(rewards[step.valid, None])
        outcome.rewards.append(float(rewards[step.valid].mean()))
        if not step.episodes:
            return Moment(self._noted(step.observations), actions, rewards)
        values = step.episodes[0].values
        outcome.truncated = bool(step.truncated.any())
        outcome.terminated = not outcome.truncated
        outcome.succeeded = bool(values.get("is_success"))
        outcome.failed = kind_of(self.config).traits.has_failed(values)
        return Moment(self._last(step.finals), actions, rewards, ended=True)

    @contextlib.contextmanager
    def _timed(self, times_s: list[float], call: str) -> Iterator[None]:
        # A simulator whose first reset fails is refused.
        refusing = contextlib.nullcontext() if self.call else refused(self.config.env)
        self.call = call
        with refusing, self._monitor.around_call(0), self._within_time_limit():
            began_s = self.clock()
            yield
            times_s.append(self.clock() - began_s)
        self._slowest_s = max(self._slowest_s, times_s[-1])

    @contextlib.contextmanager
    def _within_time_limit(self) -> Iterator[None]:
        """Raise SimulatorError within a call that hangs past the time limit. The first reset and step may take any."""
        if not self.step_times_s:
            yield
            return
        within_s = max(self.end_s - self.clock(), hang_limit_s(self._slowest_s))

        def give_up(number: int, frame: object) -> None:
            cause = f"no answer within {within_s:.0f} s, while no call before took more than {self._slowest_s:.2g} s"
            raise SimulatorError(f"the simulator hangs: {cause}; if it is only slow at times, raise --time-limit-s")

        before = signal.signal(signal.SIGALRM, give_up)
        # The timeout of a call may come first.
        timer = signal.setitimer(signal.ITIMER_REAL, min(within_s, 2 * self.config.simulator_timeout_s))
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, *timer)
            signal.signal(signal.SIGALRM, before)

    def _noted(self, rows: Array) -> Array:
        """Add the rows to the observed range, and return flat copies without their action masks."""
        flat = rows.reshape(len(rows), -1)[:, : len(self.observed.low)].copy()
        self.observed.add(flat)
        return flat

    def _last(self, finals: Array | None) -> Array | None:
        """Return an episode's last observations, if there are valid ones: after a termination they may be NaN."""
        if finals is None or any(row is None or not np.isfinite(row).all() for row in finals):
            return None
        return np.stack(list(finals)).reshape(len(finals), -1)[:, : len(self.observed.low)]
