"""Replayed transitions in the model's units, with the paths that link them.

There are n transitions, D sensors and A actuators, and a window has W numbers.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.learning.policies.rounding import LEAST_CHANGE

# This share of the values at each end is no part of their range, so that a diverged step cannot spoil the units.
OUTLYING_SHARE = 0.002
# In the model's units, what is farther out is as good as that.
FARTHEST = 30.0
# Values that vary by less than this share of their size count as constant: in float32, and in float64.
ROUNDING = 1e-6
FINE_ROUNDING = 1e-12


def tensor(values: Array) -> torch.Tensor:
    """Return the values as a contiguous tensor of float32."""
    return torch.from_numpy(np.ascontiguousarray(values, np.float32))


def usual_range(values: Array) -> tuple[Array, Array]:
    """Return the lowest and the highest of the values (n, ...) that are no outliers."""
    lowest, highest = np.quantile(values, [OUTLYING_SHARE, 1 - OUTLYING_SHARE], axis=0, method="nearest")
    return lowest, highest


def _without_outliers(values: Array) -> Array:
    """Clip what lies beyond the usual range by more than its width. A signal that is seldom on stays as it is."""
    lowest, highest = usual_range(values)
    reach = np.where(highest > lowest, highest - lowest, np.inf)
    clipped: Array = values.clip(lowest - reach, highest + reach)
    return clipped


def _deviation(values: Array, rounding: float = ROUNDING) -> Array:
    """Return the standard deviation over the first axis. That of a constant is its size, or 1."""
    size = np.abs(values).max(0)
    deviation = values.std(0)
    return np.where(deviation > rounding * size, deviation, np.where(size > 0, size, 1))


def _changes(rows: Array, sensors: int) -> Array:
    """Return the sensors' changes (n, D). What follows a termination need not be finite, so there they are 0."""
    before = rows["observation"][:, :sensors].astype(np.float64)
    changes: Array = np.where(rows["terminated"][:, None], before, rows["next_observation"][:, :sensors]) - before
    return changes


class Units(NamedTuple):
    """The model sees a window as (window - centres) / scales, both (W,), and a `change` (D,) or a `reward` as 1."""

    centres: Array
    scales: Array
    change: Array
    reward: float

    @classmethod
    def of(cls, rows: Array, layout: HistoryLayout) -> Units:
        """Measure them on transitions (n,)."""
        sensors = layout.observation_size
        observations = _without_outliers(rows["observation"][:, :sensors].astype(np.float64))
        deviations = _deviation(observations, FINE_ROUNDING if rows["observation"].dtype == np.float64 else ROUNDING)
        typical_change = np.sqrt(np.square(_without_outliers(_changes(rows, sensors))).mean(0))
        change = np.maximum(typical_change, LEAST_CHANGE * deviations)
        centres = np.zeros(layout.size)
        centres[:sensors] = observations.mean(0)
        scales = np.ones(layout.size)
        scales[:sensors] = deviations
        scales[layout.change_columns] = np.tile(change, layout.changes)
        # The penalty of a failure would dwarf all other rewards.
        ordinary = rows if rows["terminated"].all() else rows[~rows["terminated"]]
        return cls(centres, scales, change, float(_deviation(_without_outliers(ordinary["reward"]))))


class Experience:
    """Transitions `rows` (n,), oldest first, each with the index of its successor or else its own.

    Attributes:
        windows: (n, W).
        actions: (n, A), from -1 to 1.
        changes: Those of the sensors (n, D); 0 at a termination.
        rewards: (n,).
        terminated: (n,), boolean.
        paths: The indices (T, n) of up to `horizon` steps from each transition on. A path that ends repeats its last.
        on_path: (T, n), whether a step is no such repetition.
    """

    def __init__(self, rows: Array, successors: Array, units: Units, actions: Actions, horizon: int) -> None:
        self.units = units
        self.windows = tensor(((rows["observation"] - units.centres) / units.scales).clip(-FARTHEST, FARTHEST))
        self.actions = tensor(actions.encode(rows["action"]).clip(-1, 1))
        self.changes = tensor((_changes(rows, len(units.change)) / units.change).clip(-FARTHEST, FARTHEST))
        terminated = rows["terminated"].copy()
        rewards = rows["reward"] / units.reward
        for kind in (terminated, ~terminated):
            if kind.any():
                rewards[kind] = _without_outliers(rewards[kind])
        self.rewards = tensor(rewards)
        self.terminated = torch.from_numpy(terminated)

        steps = [np.arange(len(rows))]
        while len(steps) < horizon and (successors[steps[-1]] != steps[-1]).any():
            steps.append(successors[steps[-1]])
        self.paths = torch.from_numpy(np.stack(steps))
        self.on_path = torch.from_numpy(np.diff(steps, axis=0, prepend=-1) != 0)

    def __len__(self) -> int:
        return len(self.rewards)

    @property
    def ordinary_rewards(self) -> torch.Tensor:
        """The rewards of the steps that do not terminate, unless all do."""
        return self.rewards if self.terminated.all() else self.rewards[~self.terminated]

    def draw(self, generator: np.random.Generator, count: int) -> torch.Tensor:
        """Draw indices. Their density rises in a straight line to the newest, which are closest to the policy."""
        return torch.from_numpy((len(self) * np.sqrt(generator.random(count))).astype(np.int64))
