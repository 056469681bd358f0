"""The replay: raw transitions, each linked to its successor, which become n-step returns as they are drawn. Local."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.off_policy import heuristics
from gala_mpi.learning.policies.outliers import RewardOutliers

LINK_BYTES = 8
FEWEST_ROWS = 64
# Ages are counted up to this, in a byte.
OLDEST = 255


class Batch(NamedTuple):
    """The target of a row's value is its `rewards`, plus its `discounts` times the value of its next observation."""

    observations: Array
    actions: Array
    rewards: Array
    discounts: Array
    next_observations: Array


def capacity(row: np.dtype[np.void], megabytes: float) -> int:
    """The transitions that fit."""
    return max(int(megabytes * 1e6) // (row.itemsize + LINK_BYTES), FEWEST_ROWS)


class Replay:
    """Holds `size` rows: first those that are pinned, then a ring of the newest. Memory is taken as it fills."""

    def __init__(self, row: np.dtype[np.void], size: int) -> None:
        self._rows = np.zeros(size, row)
        # The place of each row's successor, or its own. A successor is newer, so it is overwritten later.
        self._next = np.zeros(size, np.int64)
        # The steps of its episode before each row.
        self._ages = np.zeros(size, np.uint8)
        # Of each trajectory within an episode: the step that it expects, the number of its last row, and its age.
        self._open: dict[int, tuple[int, int, int]] = {}
        self._ring, self.pinned, self.added = size, 0, 0

    def __len__(self) -> int:
        return self.pinned + min(self.added, self._ring)

    def add(self, rows: Array) -> Array:
        """Add transitions (n,), and give their ages. Those of a trajectory come in order, and may have gaps."""
        ages = [OLDEST] * max(len(rows) - self._ring, 0)
        rows, first, ring = rows[-self._ring :], self.pinned, self._ring
        self._rows[first + (self.added + np.arange(len(rows))) % ring] = rows
        columns = rows["trajectory"].tolist(), rows["step"].tolist(), (rows["terminated"] | rows["truncated"]).tolist()
        for number, (trajectory, step, ends) in enumerate(zip(*columns, strict=True), self.added):
            place = self._next[first + number % ring] = first + number % ring
            expected, before, age = self._open.pop(trajectory, (None, 0, 0))
            self._ages[place] = age
            ages.append(age)
            if step == expected and number - before < ring:
                self._next[first + before % ring] = place
            if not ends:
                self._open[trajectory] = step + 1, number, min(age + 1, OLDEST)
        self.added += len(rows)
        return np.array(ages, np.uint8)

    def pin(self, rows: Array) -> Array:
        """As `add`, but for good, and before any others. They must leave room for these."""
        ages = self.add(rows)
        self._ring, self.pinned, self.added = self._ring - len(rows), self.pinned + len(rows), 0
        self._open.clear()
        return ages

    def recent_reward(self, count: int) -> float:
        """The mean reward of the newest rows that are not pinned; NaN without any."""
        places = self.pinned + (self.added - 1 - np.arange(min(count, len(self) - self.pinned))) % self._ring
        return float(self._rows["reward"][places].mean()) if len(places) else np.nan

    def draw(self, generator: np.random.Generator, shape: tuple[int, ...], few: int) -> Array:
        """Places at random. In the ring, the newest fifth of the rows gets half of the draws.

        Pinned rows get their share, but at most half once the ring has more than a `few`.
        """
        held = len(self) - self.pinned
        drawn = generator.random(shape)
        ages = (
            held
            * np.where(generator.random(shape) < heuristics.HEURISTICS.uniform_share, drawn, 1 - (1 - drawn) ** 0.25)
        ).astype(int)
        places: Array = self.pinned + (self.added - 1 - ages) % self._ring
        if not self.pinned:
            return places
        weight = min(self.pinned, max(held, few)) if heuristics.HEURISTICS.limits_prior_data else self.pinned
        return np.where(
            generator.random(shape) * (weight + held) < weight, generator.integers(self.pinned, size=shape), places
        )

    def returns(self, places: Array, lengths: Array, gamma: float, outliers: RewardOutliers | None = None) -> Batch:
        """Returns of up to so many steps as `lengths` has for each place. They end with an episode, at a gap, and with
        the newest row. `outliers` clips each reward.
        """
        rows, last = self._rows, places
        rewards, discounts = self._rewards(places, outliers), np.full(places.shape, gamma, np.float64)
        for summed in range(1, lengths.max()):
            goes_on = last != (last := np.where(summed < lengths, self._next[last], last))
            rewards += goes_on * discounts * self._rewards(last, outliers)
            discounts *= np.where(goes_on, gamma, 1)
        ended, next_observations = rows["terminated"][last], rows["next_observation"][last]
        # What follows a termination need not be finite.
        discounts[ended], next_observations[ended] = 0, 0
        return Batch(rows["observation"][places], rows["action"][places], rewards, discounts, next_observations)

    def _rewards(self, places: Array, outliers: RewardOutliers | None) -> Array:
        rewards: Array = self._rows["reward"][places]
        if outliers is None or not outliers.found:
            return rewards
        last = self._rows["terminated"][places] | self._rows["truncated"][places]
        return outliers.clipped(rewards, last, self._ages[places])
