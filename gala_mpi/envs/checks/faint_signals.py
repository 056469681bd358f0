"""Warnings on a small signal on a large offset, such as millipascals on 101325 Pa, that the policy cannot see.

Normalisation subtracts the mean in float64, so such a signal survives in a Box of float64. Anywhere else it is rounded
to float32 first. Both ways of losing it are judged once, by the ranges of the first observations.
"""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.masks import Masked
from gala_mpi.envs.spaces import Array, Observations, Space

STEPS = 32
# Of the offset. A range below the first has fewer than 32 values in float32; one below the second is float64's noise.
COARSE = 16 * float(np.finfo(np.float32).eps)
NOISE = 1e-13
# Around smaller offsets, what hardly varies is mostly a constant with rounding errors, such as a cosine.
LEAST_OFFSET = 10.0
# Normalisation divides by at least 1e-4, unless that is above 1e-6 of the offset; this is a tenth of it.
BELOW_FLOOR = 1e-5
# In float32, a constant so large may hide a signal.
LARGE_CONSTANT = 1e4
AS_FLOAT64 = "give observations as one Box of float64 and use --normalise-observations, or subtract the offset"
log = logging.getLogger(__name__)


class _Ranges:
    """The least and the greatest of each value, over the first STEPS batches."""

    def __init__(self, observations: Observations) -> None:
        self._observations = observations.unmasked
        self._left = STEPS
        self._columns = self._observations.numbers
        self._low = np.full(len(self._columns), np.inf)
        self._high = np.full(len(self._columns), -np.inf)

    def _add(self, rows: Array) -> bool:
        """Take in rows (N, ...), and tell whether they were the last."""
        values = rows.reshape(len(rows), -1)[:, self._columns]
        self._low = np.fmin(self._low, values.min(0))
        self._high = np.fmax(self._high, values.max(0))
        self._left -= 1
        return not self._left

    def _sizes(self) -> tuple[Array, Array]:
        """Return the offset and the range of each value, which are 0 where they are not finite."""
        low, high = (np.where(np.abs(ends) < 1e300, ends, 0) for ends in (self._low, self._high))
        return np.abs(high), high - low

    def _warn(self, consequence: str, widest: float | Array = np.inf) -> bool:
        """Warn of the first faint signal whose range is below `widest`, and tell whether there is one."""
        offset, span = self._sizes()
        faint = (offset >= LEAST_OFFSET) & (span > NOISE * offset) & (span < np.minimum(COARSE * offset, widest))
        for at in np.flatnonzero(faint)[:1]:
            variation = f"varies by only {span[at]:.2g} around {self._high[at]:g} in its first {STEPS} steps"
            log.warning("%s %s, %s", self._observations.element(self._columns[at]), variation, consequence)
        return bool(faint.any())


class SimulatorSignals(_Ranges):
    """The ranges of what one simulator gives, before it is rounded into rows of float32."""

    def __init__(self, observations: Observations) -> None:
        super().__init__(observations)
        self._masked = isinstance(observations.space, Masked)

    def note(self, observation: Any) -> bool:
        """Take in an observation that fits the space, and tell whether more are wanted."""
        if last := self._add(_precise(self._observations.space, observation[0] if self._masked else observation)[None]):
            # What still varies after rounding is left to PolicySignals.
            with np.errstate(over="ignore"):
                lost = self._low.astype(np.float32) == self._high.astype(np.float32)
            self._warn(f"which is lost in float32; if it matters, {AS_FLOAT64}", np.where(lost, np.inf, 0))
        return not last


class PolicySignals(_Ranges):
    """The rows that the policy gets, `normalised` or not.

    `rounded_by` names a wrapper that has rounded them to float32, which may leave only a constant to see.
    """

    def __init__(self, observations: Observations, *, normalised: bool, rounded_by: str = "") -> None:
        super().__init__(observations)
        self._normalised = normalised
        self._rounded_by = rounded_by

    def note(self, rows: Array) -> bool:
        """Take in the rows (N, ...) of a step, and tell whether more are wanted."""
        if last := self._add(rows):
            self._judge()
        return not last

    def _judge(self) -> None:
        if self._observations.dtype != np.float64:
            hint = AS_FLOAT64
            if self._rounded_by:
                hint = f"keep float64 in the wrapper {self._rounded_by}, or subtract the offset before it"
            if not self._warn(f"which float32 hardly resolves; if it matters, {hint}") and self._rounded_by:
                offset, span = self._sizes()
                for at in np.flatnonzero((offset >= LARGE_CONSTANT) & (span == 0))[:1]:
                    name = self._observations.element(self._columns[at])
                    log.warning("%s stays at %g in float32; if it should vary, %s", name, self._high[at], hint)
        elif self._normalised:
            self._warn("too little for normalisation; if it matters, subtract the offset and scale it up", BELOW_FLOOR)
        else:
            self._warn("which is lost in the network's float32; if it matters, pass --normalise-observations")


def _precise(space: Space, value: Any) -> Array:
    """Return an observation as a flat row of float64, in which choices are zeros."""
    if isinstance(space, spaces.Dict | spaces.Tuple):
        parts = space.spaces.items() if isinstance(space, spaces.Dict) else enumerate(space.spaces)
        return np.concatenate([_precise(part, value[key]) for key, part in parts])
    return np.asarray(value, np.float64).ravel() if isinstance(space, spaces.Box) else np.zeros(spaces.flatdim(space))


def has_numbers(observations: Observations) -> bool:
    """Tell whether there are real numbers outside images."""
    return observations.dtype.kind == "f" and bool(len(observations.unmasked.numbers))
