"""Checks for values that are not finite, or too large: one such row would make all parameters so."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from gala_mpi import _native
from gala_mpi.envs.spaces import Array, Observations

# The square of a return, of many such rewards, is still far from what float32 cannot hold.
LARGEST_REWARD = 1e15
LARGEST_OBSERVATION = float(np.finfo(np.float32).max)
# Up to this many values Python is faster than a reduction of NumPy.
FEW = 64


def surely_fit(values: Array, largest: float = LARGEST_OBSERVATION) -> bool:
    """Tell quickly, for each step, whether all values are finite and at most `largest`. If not, `flaws` decides."""
    if values.dtype.kind != "f":
        return True
    if largest == LARGEST_OBSERVATION and values.dtype.char == "f" and values.flags.c_contiguous:
        return _native.all_finite(values)
    if values.size <= FEW:
        return math.hypot(*values.ravel().tolist()) <= largest
    return float(np.abs(values).max()) <= largest


def flaws(name: str, values: Array, observations: Observations) -> Iterator[tuple[int, str]]:
    """Yield each row of `values` (N, ...) that does not fit, and what its simulator did. `name` says what they are."""
    largest = LARGEST_REWARD if name == "rewards" else LARGEST_OBSERVATION
    if surely_fit(values, largest):
        return
    flat = values.reshape(len(values), -1).astype(np.float64)
    wrong = ~(np.abs(flat) <= largest)
    for row in np.flatnonzero(wrong.any(1)).tolist():
        column = int(wrong[row].argmax())
        value = flat[row, column]
        where = "" if name == "rewards" else f"{observations.element(column)} is "
        if math.isfinite(value):
            place = f"{where}{value:g}, above {largest:.2g}"
            yield row, f"gave {name} whose value or square overflows float32 ({place}): scale them in a wrapper"
        else:
            yield row, f"gave {name} that are not finite ({where}{value}): fix the environment"
