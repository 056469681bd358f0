"""What a policy's returns say of it: estimates, each with the interval in which it lies with a confidence of 95 %."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

RESAMPLES = 2000
PERCENTILES = (2.5, 97.5)

Returns = npt.NDArray[np.float64]


def interquartile_mean(returns: Returns) -> float:
    """The mean without the lowest and the highest quarter (Agarwal et al. 2021, arXiv:2108.13264)."""
    cut = len(returns) // 4
    return float(np.sort(returns)[cut : len(returns) - cut].mean())


ESTIMATES: dict[str, Callable[[Returns], float]] = {
    "mean": lambda returns: float(returns.mean()),
    "median": lambda returns: float(np.median(returns)),
    "interquartile_mean": interquartile_mean,
}


@dataclass(frozen=True)
class Estimate:
    """A value, and its bootstrap interval; that of a single game is not known."""

    value: float
    low: float | None
    high: float | None


def estimate(returns: Sequence[float], seed: int) -> dict[str, Estimate]:
    """All ESTIMATES of some returns, by percentiles over games that are drawn again with replacement."""
    values = np.asarray(returns, np.float64)
    points = {name: measure(values) for name, measure in ESTIMATES.items()}
    if len(values) < 2:
        return {name: Estimate(point, None, None) for name, point in points.items()}
    generator = np.random.default_rng(seed)
    drawn = [generator.choice(values, len(values)) for _ in range(RESAMPLES)]
    found = {}
    for name, measure in ESTIMATES.items():
        low, high = np.percentile([measure(again) for again in drawn], PERCENTILES)
        found[name] = Estimate(points[name], float(low), float(high))
    return found
