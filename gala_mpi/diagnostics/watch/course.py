"""A number over the whole run, in few points, however long it lasts."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

Numbers = npt.NDArray[np.float64]
MOST_POINTS = 2048


class CurvePoints:
    """Points (time_s, value) in any order. Of more than MOST_POINTS some are forgotten, of all times alike."""

    def __init__(self) -> None:
        self._points: list[tuple[float, float]] = []

    def add(self, points: Iterable[tuple[float, float]]) -> None:
        """Add points; those without a finite value are left out."""
        self._points += [point for point in points if np.isfinite(point).all()]
        if len(self._points) > MOST_POINTS:
            points = self.points()
            _, firsts = np.unique(_parts(points[:, 0], MOST_POINTS // 2), return_index=True)
            self._points = [(time_s, value) for time_s, value in points[firsts].tolist()]

    def points(self) -> Numbers:
        """Return all points, (n, 2), in the order of time."""
        return np.array(sorted(self._points), float).reshape(-1, 2)


def _parts(times: Numbers, count: int) -> npt.NDArray[np.int64]:
    """Return in which of `count` equal parts of their span each of some ascending times lies."""
    share = (times - times[0]) / max(times[-1] - times[0], 1e-9)
    parts: npt.NDArray[np.int64] = np.minimum(share * count, count - 1).astype(np.int64)
    return parts


def means(points: Numbers, count: int) -> list[float]:
    """Average the points in each of `count` equal parts of the time. A part without a point repeats the one before.

    Without points, the list is empty.
    """
    if not len(points):
        return []
    times, values = points.T
    part = _parts(times, count)
    sums = np.bincount(part, values, count)
    counts = np.bincount(part, minlength=count)
    # The first part has the first point.
    last = np.maximum.accumulate(np.where(counts > 0, np.arange(count), 0))
    averages: list[float] = (sums[last] / counts[last]).tolist()
    return averages
