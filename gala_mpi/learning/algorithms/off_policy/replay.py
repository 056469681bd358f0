"""The replay: raw transitions, each linked to its successor, which become n-step returns as they are drawn.

A *place* is an index into the replay. The *age* of a transition is the number of steps of its episode before it, by
which `RewardOutliers` tells a usual reward of an episode's start from an outlier.
"""

from __future__ import annotations

from typing import NamedTuple, TypeVar

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.off_policy.heuristics import HEURISTICS
from gala_mpi.learning.policies.outliers import RewardOutliers

# What the replay keeps beside each row.
LINK_BYTES = 8
FEWEST_ROWS = 64
# Ages are counted up to this, in a byte.
MAX_AGE = 255
# Until the ring has this many rows, it gets less than half of the draws, which would repeat them too often.
FEW_NEW_ROWS = 512
Numbers = TypeVar("Numbers", int, Array)


class Batch(NamedTuple):
    """The target of a row's value is its reward, plus its discount times the value of its next observation."""

    observations: Array
    actions: Array
    rewards: Array
    discounts: Array
    next_observations: Array


class _Tail(NamedTuple):
    """The newest transition of an unfinished episode: its `step`, its `number` among those added, and its `age`."""

    step: int
    number: int
    age: int


def capacity(row_type: np.dtype[np.void], megabytes: float) -> int:
    """Return the number of transitions that fit into so much memory."""
    return max(int(megabytes * 1e6) // (row_type.itemsize + LINK_BYTES), FEWEST_ROWS)


def ends_episode(rows: Array) -> Array:
    """Return whether each transition is the last of its episode."""
    ends: Array = rows["terminated"] | rows["truncated"]
    return ends


class ReplayBuffer:
    """Holds `size` rows: first those that are pinned, then a ring of the newest. Memory is taken as it fills."""

    def __init__(self, row_type: np.dtype[np.void], size: int) -> None:
        self._rows = np.zeros(size, row_type)
        # The place of each row's successor, or its own. A successor is newer, so it is overwritten later.
        self._successors = np.zeros(size, np.int64)
        self._ages = np.zeros(size, np.uint8)
        self._tails: dict[int, _Tail] = {}
        self._ring_size = size
        self._added = 0
        self.pinned = 0

    def __len__(self) -> int:
        return self.pinned + min(self._added, self._ring_size)

    @property
    def added(self) -> int:
        """The number of transitions so far, including those that have been overwritten."""
        return self.pinned + self._added

    @property
    def used_bytes(self) -> int:
        """The memory that the rows have taken so far."""
        return len(self) * (self._rows.itemsize + LINK_BYTES)

    def add(self, rows: Array) -> Array:
        """Add transitions (n,), and return their ages (n,). Those of a trajectory come in order, and may have gaps."""
        ages = np.full(len(rows), MAX_AGE, np.uint8)
        overflow = max(len(rows) - self._ring_size, 0)
        rows = rows[overflow:]
        places = self._places(self._added + np.arange(len(rows)))
        self._rows[places] = rows
        self._successors[places] = places
        columns = zip(rows["trajectory"].tolist(), rows["step"].tolist(), ends_episode(rows).tolist(), strict=True)
        ages[overflow:] = [self._link(number, *column) for number, column in enumerate(columns, self._added)]
        self._ages[places] = ages[overflow:]
        self._added += len(rows)
        return ages

    def pin(self, rows: Array) -> Array:
        """Add transitions for good, and return their ages. Call this before `add`, and leave room for the ring."""
        ages = self.add(rows)
        self.pinned += len(rows)
        self._ring_size -= len(rows)
        self._added = 0
        self._tails.clear()
        return ages

    def _places(self, numbers: Numbers) -> Numbers:
        return self.pinned + numbers % self._ring_size

    def _link(self, number: int, trajectory: int, step: int, ends: bool) -> int:
        """Make a new row the successor of its trajectory's newest, if it follows that directly. Return its age."""
        age = 0
        if tail := self._tails.pop(trajectory, None):
            age = min(tail.age + 1, MAX_AGE)
            is_overwritten = number - tail.number >= self._ring_size
            if step == tail.step + 1 and not is_overwritten:
                self._successors[self._places(tail.number)] = self._places(number)
        if not ends:
            self._tails[trajectory] = _Tail(step, number, age)
        return age

    def recent_reward(self, count: int) -> float:
        """Return the mean reward of the newest rows that are not pinned, or NaN without any."""
        count = min(count, len(self) - self.pinned)
        if not count:
            return np.nan
        places = self._places(self._added - 1 - np.arange(count))
        return float(self._rows["reward"][places].mean())

    def newest(self, count: int) -> tuple[Array, Array]:
        """Return up to `count` transitions (n,), oldest first, and for each the index of its successor, or its own.

        Pinned rows count as the oldest.
        """
        of_ring = min(count, len(self) - self.pinned)
        of_pinned = min(count - of_ring, self.pinned)
        ring_places = self._places(np.arange(self._added - of_ring, self._added))
        places = np.concatenate([np.arange(self.pinned - of_pinned, self.pinned), ring_places])
        order = np.argsort(places)
        return self._rows[places], order[np.searchsorted(places, self._successors[places], sorter=order)]

    def draw(self, generator: np.random.Generator, shape: tuple[int, ...]) -> Array:
        """Draw places at random. The newest fifth of the ring gets half of its draws, and pinned rows at most half."""
        in_ring = len(self) - self.pinned
        uniform = generator.random(shape)
        recent = 1 - (1 - uniform) ** 0.25
        depths = np.where(generator.random(shape) < HEURISTICS.uniform_share, uniform, recent)
        places = self._places(self._added - 1 - (in_ring * depths).astype(int))
        if not self.pinned:
            return places
        pinned_weight = self.pinned
        if HEURISTICS.limits_prior_data:
            pinned_weight = min(self.pinned, max(in_ring, FEW_NEW_ROWS))
        is_pinned = generator.random(shape) * (pinned_weight + in_ring) < pinned_weight
        return np.where(is_pinned, generator.integers(self.pinned, size=shape), places)

    def returns(self, places: Array, lengths: Array, gamma: float, outliers: RewardOutliers | None = None) -> Batch:
        """Return transitions whose rewards are discounted sums over several steps.

        A sum is shorter at the end of an episode, at a gap in its trajectory, and at the newest row.

        Args:
            places: Where each sum begins.
            lengths: The most rewards that each has.
            gamma: The discount.
            outliers: Clips each reward, if given.
        """
        rewards = self._rewards(places, outliers)
        discounts = np.full(places.shape, gamma, np.float64)
        last = places
        for summed in range(1, lengths.max()):
            successors = np.where(summed < lengths, self._successors[last], last)
            continues = successors != last
            last = successors
            rewards += continues * discounts * self._rewards(last, outliers)
            discounts *= np.where(continues, gamma, 1)
        terminated = self._rows["terminated"][last]
        next_observations = self._rows["next_observation"][last]
        discounts[terminated] = 0
        # What follows a termination need not be finite.
        next_observations[terminated] = 0
        observations = self._rows["observation"][places]
        return Batch(observations, self._rows["action"][places], rewards, discounts, next_observations)

    def _rewards(self, places: Array, outliers: RewardOutliers | None) -> Array:
        rewards: Array = self._rows["reward"][places]
        if outliers is None or not outliers.found:
            return rewards
        # Indexing whole rows would copy their observations.
        ends = self._rows["terminated"][places] | self._rows["truncated"][places]
        return outliers.clipped(rewards, ends, self._ages[places])
