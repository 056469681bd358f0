"""Episodes of one simulator, with the cost of its calls and the range of its signals. Local."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import numpy as np

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.rate_limit import RateLimit
from gala_mpi.envs.rows import RowVectorEnv
from gala_mpi.envs.spaces import Array

# From the number of the step and the observations (agents, ...) to actions (agents, ...) in the environment's units.
Chooser = Callable[[int, Array], Array]
AroundCall = Callable[[], contextlib.AbstractContextManager[object]]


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
class Outcome:
    """An episode as far as it was played. `rewards` has the mean over the agents for each step."""

    rewards: list[float] = field(default_factory=list)
    terminated: bool = False
    truncated: bool = False
    succeeded: bool = False
    """Whether the environment has set is_success."""


class Range:
    """The least and the greatest value of each of n signals."""

    def __init__(self, count: int) -> None:
        self.low = np.full(count, np.inf)
        self.high = np.full(count, -np.inf)

    def add(self, rows: Array) -> None:
        """Take in rows (N, n)."""
        if len(rows):
            np.minimum(self.low, rows.min(0), out=self.low)
            np.maximum(self.high, rows.max(0), out=self.high)


class Player:
    """Plays the one simulator of `simulators`, each call within `around_call()`, and keeps what they cost and gave.

    Under a rate `limit`, actions move towards those that are chosen, as fast as it allows.
    """

    def __init__(
        self,
        simulators: Simulators,
        clock: Callable[[], float],
        around_call: AroundCall,
        limit: RateLimit | None = None,
    ) -> None:
        self.limit = limit
        self.simulators = simulators
        self.clock = clock
        self._around_call = around_call
        self.observed = Range(math.prod(simulators.observations.unmasked.shape))
        self.taken = Range(simulators.actions.count)
        self.rewarded = Range(1)
        self.reset_times_s: list[float] = []
        self.step_times_s: list[float] = []
        self.seeds: set[int] = set()
        self.outcomes: list[Outcome] = []
        self.end_s = math.inf
        """When all playing must be over, by the clock."""

    def can_begin(self, deadline_s: float) -> bool:
        """Whether a reset and a step are likely to end before the deadline. The first episode always begins."""
        return not self.step_times_s or self.clock() + self.reset_times_s[-1] + self.step_times_s[-1] < deadline_s

    def episode(self, seed: int, choose: Chooser, most_steps: int, deadline_s: float) -> Iterator[Moment]:
        """The reset and the steps of an episode: at least one step, and no other that is likely to pass the deadline.

        The steps may take as long as the reset did, though, if that is before `end_s`. A restart of the simulator ends
        the episode, without the broken step. Raises what the simulator raises.
        """
        simulators = self.simulators
        (vector,) = simulators.groups
        if isinstance(vector, RowVectorEnv):
            # It then rests once the episode ends, so that no step includes a reset.
            vector.rest([])
        with self._timed(self.reset_times_s):
            rows = simulators.reset(seed)
        deadline_s = min(max(deadline_s, self.clock() + self.reset_times_s[-1]), self.end_s)
        outcome = Outcome()
        self.seeds.add(seed)
        self.outcomes.append(outcome)
        yield Moment(self._noted(rows))
        states = self.limit.start(len(rows)) if self.limit else np.zeros(0)
        for number in range(most_steps):
            if number and self.clock() + self.step_times_s[-1] > deadline_s:
                return
            actions = choose(number, rows)
            if self.limit:
                actions = self.limit.towards(states, actions)
                states = self.limit.after(actions)
            with self._timed(self.step_times_s):
                step = simulators.take(actions.copy())
            if not step.valid.any():
                return
            rows = step.observations
            rewards = np.where(step.valid, step.raw_rewards, 0).astype(float)
            self.taken.add(actions.reshape(len(actions), -1)[step.valid])
            self.rewarded.add(rewards[step.valid, None])
            outcome.rewards.append(float(rewards[step.valid].mean()))
            if not step.episodes:
                yield Moment(self._noted(rows), actions, rewards)
                continue
            outcome.truncated = bool(step.truncated.any())
            outcome.terminated = not outcome.truncated
            outcome.succeeded = bool(step.episodes[0].values.get("is_success"))
            yield Moment(self._last(step.finals), actions, rewards, ended=True)
            return

    @contextlib.contextmanager
    def _timed(self, times_s: list[float]) -> Iterator[None]:
        with self._around_call():
            began_s = self.clock()
            yield
            times_s.append(self.clock() - began_s)

    def _noted(self, rows: Array) -> Array:
        """Flat copies of the rows without their action masks."""
        flat = rows.reshape(len(rows), -1)[:, : len(self.observed.low)].copy()
        self.observed.add(flat)
        return flat

    def _last(self, finals: Array | None) -> Array | None:
        """The last observations of an episode, if there are valid ones: after a termination they may be NaN."""
        if finals is None or any(row is None or not np.isfinite(row).all() for row in finals):
            return None
        return np.stack(list(finals)).reshape(len(finals), -1)[:, : len(self.observed.low)]
