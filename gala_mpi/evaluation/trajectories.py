"""The steps of the episodes of a round: their digests, and their numbers as trajectories.

A cheap simulator's step takes microseconds, so steps are only buffered, and later sorted by episode in bulk.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, replace

import numpy as np

from gala_mpi.base.signals import Signals, Tracking
from gala_mpi.envs.simulators import Simulators, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Bools

# A whole flow field in each step of a trajectory would fill the memory, and no table or plot could show it.
MOST_OBSERVATIONS = 1000
# The buffered observations should fit the processor's caches.
MOST_PENDING_BYTES = 2**18


@dataclass(frozen=True)
class Trajectory:
    """The steps of one episode, in the environment's units. Images and action masks are left out.

    Attributes:
        observations: The names and units of the observations.
        actions: The names and units of the actions.
        columns: The places of the `observations` in a flat row.
        left_out: The number of observations that it lacks, images aside.
        signals: What the environment declares.
        steps: (T, agents, observations + actions + 1), float64: the observation before the action, the action and its
            reward. The row of an agent that did not act is NaN.
        last: The observations (agents, observations) after the last step.
    """

    observations: list[str]
    actions: list[str]
    columns: Array
    left_out: int
    signals: Signals
    steps: Array
    last: Array

    @classmethod
    def empty(cls, simulators: Simulators, most_observations: int) -> Trajectory:
        """Make one without steps, for these simulators' actions, first observations, and those that have goals."""
        space = simulators.observations.unmasked
        numbers = np.flatnonzero(np.concatenate([np.full(part.size, part.sides is None) for part in space.parts]))
        goals = simulators.chain.signals.goals
        watched = [one.signal for one in goals.limits]
        watched += [column for one in goals.tracked for column in (one.signal, one.set_point) if column is not None]
        columns = np.array(sorted({*numbers[:most_observations].tolist(), *watched}), np.intp)
        return cls(
            observations=[space.element(column) for column in columns],
            actions=[simulators.actions.signal(index).label for index in range(simulators.actions.count)],
            columns=columns,
            left_out=len(numbers) - len(columns),
            signals=simulators.chain.signals,
            steps=np.zeros((0, simulators.agents, len(columns) + simulators.actions.count + 1)),
            last=np.zeros((simulators.agents, len(columns))),
        )

    @property
    def agents(self) -> int:
        """The simulator's number of agents."""
        return int(self.steps.shape[1])

    @property
    def applied(self) -> Array:
        """The actions (T, agents, k)."""
        return self.steps[..., len(self.columns) : -1]

    def place(self, column: int) -> int:
        """Return the place among `observations` of a flat row's column."""
        return int(np.searchsorted(self.columns, column))

    def observed(self, column: int) -> Array:
        """Return the first agent's values (T + 1,) of a flat row's column, from the reset to the end."""
        place = self.place(column)
        return np.append(self.steps[:, 0, place], self.last[0, place])

    def set_point(self, tracking: Tracking) -> Array:
        """Return the set point (T + 1,) of a tracked signal."""
        if tracking.set_point is None:
            return np.full(len(self.steps) + 1, tracking.constant)
        return self.observed(tracking.set_point)


class GrowingRows:
    """Rows of one shape and type, in a single block of memory that grows.

    A list with an array for each step would scatter small blocks among a network's large temporaries. The C library
    could then not reuse their memory, and an evaluation on Atari would keep growing.
    """

    def __init__(self) -> None:
        self._bytes = bytearray()
        self._count = 0
        self._type = np.dtype(np.float64)
        self._shape: tuple[int, ...] = ()

    def __len__(self) -> int:
        return self._count

    def extend(self, rows: Array) -> None:
        """Add rows (n, ...). The first ones set the shape and the type."""
        if not self._count:
            self._type = rows.dtype
            self._shape = rows.shape[1:]
        self._bytes += rows.astype(self._type, copy=False).tobytes()
        self._count += len(rows)

    def to_array(self) -> Array:
        """Return a copy of all rows."""
        return np.frombuffer(self._bytes.copy(), self._type).reshape(self._count, *self._shape)


class StepLog:
    """Follows one episode in each of the first `episodes` simulators.

    If it `records`, the first trajectory has the observations. The others have only those with goals.
    """

    def __init__(self, simulators: Simulators, episodes: int, *, records: bool) -> None:
        self._simulators = simulators.count // simulators.agents
        brief = Trajectory.empty(simulators, 0)
        self._blanks = [brief] * episodes
        if records:
            self._blanks[0] = Trajectory.empty(simulators, MOST_OBSERVATIONS)
        # These have an entry for each simulator whose episode has not ended.
        self._tables = {index: GrowingRows() for index in range(episodes)}
        self._digests = [hashlib.blake2b(digest_size=8) for _ in range(episodes)]
        self._pending: list[tuple[Array, Array, Array, Bools]] = []

    def note(self, observations: Array, actions: Array, acting: Bools, step: Step) -> None:
        """Add a step. The first three arrays must not change afterwards.

        Args:
            observations: What the rows showed before it (N, ...).
            actions: What the environment got (N, ...).
            acting: The rows that took part (N,).
            step: What the simulators gave.
        """
        self._pending.append((observations, actions, step.rewards, acting))
        if len(self._pending) * observations.nbytes > MOST_PENDING_BYTES:
            self._sort_pending()

    def finish(self, index: int, length: int, step: Step) -> tuple[Trajectory, bytes]:
        """Return the last `length` steps of a simulator, and a digest of all its observations, actions and rewards.

        `step` is its last one. Earlier steps are those of episodes that a crash broke off.
        """
        self._sort_pending()
        steps = self._tables.pop(index).to_array()[-length:]
        blank = self._blanks[index]
        last = step.last_observations().reshape(self._simulators, blank.agents, -1)[index][:, blank.columns]
        return replace(blank, steps=steps, last=last.astype(np.float64)), self._digests[index].digest()

    def _sort_pending(self) -> None:
        if not self._pending:
            return
        # Each becomes (steps, simulators, agents, numbers).
        shape = len(self._pending), self._simulators, self._blanks[0].agents, -1
        streams = zip(*self._pending, strict=True)
        observations, actions, rewards, acting = (np.array(stream).reshape(shape) for stream in streams)
        self._pending.clear()
        for index, rows in self._tables.items():
            parts = observations[:, index], actions[:, index], rewards[:, index]
            self._digests[index].update(np.concatenate([part.view(np.uint8) for part in parts], 2).data)
            table = np.concatenate([parts[0][..., self._blanks[index].columns], *parts[1:]], 2, dtype=np.float64)
            table[~acting[:, index, :, 0]] = np.nan
            rows.extend(table)
