"""Keeps normalisation from amplifying rounding errors into a signal.

An input that is scaled by the deviation of its rounding errors saturates at the least real noise, as of a sensor. Both
remedies act on the statistics during training, so a trained policy needs to know nothing of them.
"""

from __future__ import annotations

import numpy as np

from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.policies.running_statistics import RunningStatistics

# What cancellation leaves of a zero is a small multiple of a power of two. A real signal, in however small a unit, uses
# all its bits. The bound on the size is 32 units in the last place of a float32 near 1.
RESIDUE_BITS = 12
LARGEST_RESIDUE = 2.0**-18
# The scale of a sensor's change is at least this share of the sensor's own.
LEAST_CHANGE = 0.01


def is_residue(values: Array, sizes: Array) -> Array:
    """Mark the values (N, n) that are zero but for the rounding errors of numbers of about these `sizes` (n,)."""
    digits = np.ldexp(np.frexp(values)[0], RESIDUE_BITS)
    residues: Array = (np.abs(values) < LARGEST_RESIDUE * sizes) & (digits == np.rint(digits))
    return residues


class ZeroInputs:
    """The columns of the `statistics` that have only been zero. Rounding errors do not end that.

    An input that is scaled by the deviation of its rounding errors saturates at the least real noise, as of a sensor.
    This and `floor_changes` act on the statistics during training, so a trained policy needs to know nothing of them.
    The changes in a `history` have the rounding errors of their sensors.
    """

    def __init__(self, statistics: RunningStatistics, history: HistoryLayout | None) -> None:
        self._statistics = statistics
        self._history = history
        self.columns = np.arange(len(statistics.mean))

    def without_residues(self, rows: Array) -> Array:
        """Return the rows (N, n) with the rounding errors in those columns set to zero."""
        if rows.dtype.kind != "f" or not len(self.columns):
            self.columns = self.columns[:0]
            return rows
        is_zero = self._statistics.constant & (self._statistics.mean == 0)
        self.columns = self.columns[is_zero[self.columns]]
        values = rows[:, self.columns]
        if not values.any():
            return rows
        sizes = np.ones(rows.shape[1])
        if (layout := self._history) and layout.changes:
            of_sensors = np.abs(rows[:, layout.observation_columns]).max(0, initial=1)
            sizes[layout.change_columns] = np.tile(of_sensors, layout.changes)
        rows = rows.copy()
        rows[:, self.columns] = np.where(is_residue(values, sizes[self.columns]), 0, values)
        return rows


def floor_changes(statistics: RunningStatistics, layout: HistoryLayout) -> None:
    """Widen the statistics of a history's changes, where they are far narrower than those of their sensors."""
    least = LEAST_CHANGE**2 * statistics.variance[layout.observation_columns]
    statistics.raise_variance(layout.change_columns, np.tile(least, layout.changes))
