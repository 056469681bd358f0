"""What an episode records beside its return: the use of its actuators, and its trajectory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.spaces import UNBOUNDED, Actions, Array, has_bounds
from gala_mpi.envs.steps import Bools
from gala_mpi.signals import Signals

# An action within this share of its range from a bound is at that bound: a squashed policy never quite gets there.
NEAR_BOUND = 0.01
# A whole flow field in each step of a trajectory would fill the memory, and no table or plot could show it.
MOST_OBSERVATIONS = 1000


@dataclass(frozen=True)
class Actuator:
    """The use of one action dimension, in its own unit.

    Attributes:
        name: Its name and unit, such as "valve [%]".
        travel: The sum of its absolute changes from an episode's first action on; the mean over episodes and agents.
        largest_change: The largest from one step to the next.
        at_bound: The share of steps in which it is within 1 % of its range from a bound.
    """

    name: str
    travel: float
    largest_change: float
    at_bound: float


@dataclass(frozen=True)
class Actuation:
    """The totals (k,) of an episode's actuators, over the `steps` of all its agents. `travel` is that of one agent."""

    names: tuple[str, ...]
    travel: Array
    largest_change: Array
    steps_at_bound: Array
    steps: int


class ActuatorStatistics:
    """Follows the continuous actions of `count` rows, of which each simulator has one for each of its `agents`."""

    def __init__(self, actions: Actions, count: int, agents: int) -> None:
        box = actions.space
        assert isinstance(box, Box)
        self._names = tuple(actions.signal(index).label for index in range(actions.count))
        self._agents = agents
        low, high = (bound.ravel().astype(np.float64).clip(-UNBOUNDED, UNBOUNDED) for bound in (box.low, box.high))
        margin = np.where(has_bounds(box).ravel(), NEAR_BOUND * (high - low), 0)
        self._near_low = low + margin
        self._near_high = high - margin
        self._last = np.zeros((count, actions.count))
        self._has_last = np.zeros(count, np.bool_)
        self._travel = np.zeros_like(self._last)
        self._largest = np.zeros_like(self._last)
        self._at_bound = np.zeros_like(self._last)
        self._steps = np.zeros(count, np.int64)

    def note(self, applied: Array, valid: Bools, over: Bools) -> None:
        """Add the `applied` actions (N, ...) of the `valid` rows. Where an episode is `over`, no change follows."""
        actions = applied.reshape(self._last.shape).astype(np.float64)
        changes = np.where((valid & self._has_last)[:, None], np.abs(actions - self._last), 0)
        self._travel += changes
        np.maximum(self._largest, changes, out=self._largest)
        self._at_bound += valid[:, None] & ((actions <= self._near_low) | (actions >= self._near_high))
        self._steps += valid
        self._last[valid] = actions[valid]
        self._has_last = (self._has_last | valid) & ~over

    def finish(self, simulator: int) -> Actuation:
        """Return the totals of a simulator's episode, and begin those of its next one at 0."""
        rows = slice(simulator * self._agents, (simulator + 1) * self._agents)
        travel = self._travel[rows].sum(0) / max(np.count_nonzero(self._steps[rows]), 1)
        steps = int(self._steps[rows].sum())
        actuation = Actuation(self._names, travel, self._largest[rows].max(0), self._at_bound[rows].sum(0), steps)
        for totals in (self._travel, self._largest, self._at_bound, self._steps, self._has_last):
            totals[rows] = 0
        return actuation


def summarise_actuators(episodes: Sequence[Actuation]) -> list[Actuator]:
    """Summarise each actuator over all these episodes."""
    if not episodes:
        return []
    travel = np.mean([one.travel for one in episodes], 0)
    largest = np.max([one.largest_change for one in episodes], 0)
    at_bound = np.sum([one.steps_at_bound for one in episodes], 0) / max(sum(one.steps for one in episodes), 1)
    columns = zip(episodes[0].names, travel.tolist(), largest.tolist(), at_bound.tolist(), strict=True)
    return [Actuator(*column) for column in columns]


@dataclass
class Trajectory:
    """The steps of the first simulator, in the environment's units. Images and action masks are left out.

    Attributes:
        observations: The names and units of the observations.
        actions: The names and units of the actions.
        agents: The simulator's number of agents.
        columns: The places of the `observations` in a flat row.
        left_out: The number of observations beyond MOST_OBSERVATIONS.
        signals: What the environment declares.
        steps: Each is (agents, observations + actions + 1), float64: the observation before the action, the action and
            its reward. The row of an agent that did not act is NaN.
    """

    observations: list[str]
    actions: list[str]
    agents: int
    columns: Array
    left_out: int
    signals: Signals
    steps: list[Array] = field(default_factory=list)

    @classmethod
    def empty(cls, simulators: Simulators) -> Trajectory:
        """Make one without steps, with the names of these simulators' observations and actions."""
        space = simulators.observations.unmasked
        numbers = np.flatnonzero(np.concatenate([np.full(part.size, part.sides is None) for part in space.parts]))
        columns = numbers[:MOST_OBSERVATIONS]
        return cls(
            observations=[space.element(column) for column in columns],
            actions=[simulators.actions.signal(index).label for index in range(simulators.actions.count)],
            agents=simulators.agents,
            columns=columns,
            left_out=len(numbers) - len(columns),
            signals=simulators.chain.signals,
        )

    def note(self, observations: Array, acting: Array, step: Step) -> None:
        """Add the `step` that followed `observations` (N, ...), in which the rows `acting` (N,) took part."""
        assert step.applied_actions is not None
        observed, actions, rewards = (
            values[: self.agents].reshape(self.agents, -1)
            for values in (observations, step.applied_actions, step.rewards)
        )
        rows = np.concatenate([observed[:, self.columns], actions, rewards], 1, dtype=np.float64)
        rows[~acting[: self.agents]] = np.nan
        self.steps.append(rows)
