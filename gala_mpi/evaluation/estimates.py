"""What a policy's returns say of it: estimates, each with the interval in which it lies with a confidence of 95 %."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

RESAMPLES = 2000
PERCENTILES = (2.5, 97.5)

Returns = npt.NDArray[np.float64]


def interquartile_mean(returns: Returns) -> float:
    """The mean without the lowest and the highest quarter (Agarwal et al. 2021, arXiv:2108.13264)."""
    return float(_middle_half(returns).mean())


def _middle_half(returns: Returns) -> Returns:
    count = np.shape(returns)[-1]
    cut = count // 4
    return np.sort(returns)[..., cut : count - cut]


# Each takes samples of returns, (samples, episodes), and gives a number for each sample.
ESTIMATES: dict[str, Callable[[Returns], Returns]] = {
    "mean": lambda samples: samples.mean(axis=1),
    "median": lambda samples: np.median(samples, axis=1),
    "interquartile_mean": lambda samples: _middle_half(samples).mean(axis=1),
}


@dataclass(frozen=True)
class Estimate:
    """A value, and its confidence interval; that of a single episode is not known."""

    value: float
    low: float | None
    high: float | None


def estimate(returns: Sequence[float], seed: int, distinct: int | None = None) -> dict[str, Estimate]:
    """All ESTIMATES of some returns, by percentiles over episodes that are drawn again with replacement.

    If only some of the episodes are `distinct`, each sample has that many: a repetition is no further evidence.
    """
    values = np.asarray(returns, np.float64)
    points = {name: float(measure(values[None])[0]) for name, measure in ESTIMATES.items()}
    if len(values) < 2:
        return {name: Estimate(point, None, None) for name, point in points.items()}
    generator = np.random.default_rng(seed)
    drawn = generator.choice(values, (RESAMPLES, distinct or len(values)))
    found = {}
    for name, measure in ESTIMATES.items():
        low, high = np.percentile(measure(drawn), PERCENTILES)
        found[name] = Estimate(points[name], float(low), float(high))
    return found


def difference(returns: Sequence[float], others: Sequence[float], distinct: int | None = None) -> Estimate:
    """The mean of `returns` minus `others`, which are of the same seeds, with the paired t interval.

    It decides which of two is better, often from a few costly episodes. A bootstrap's would be too narrow then.
    If only some of the pairs are `distinct`, the interval is that of a sample of their number.
    """
    gains = np.asarray(returns, np.float64) - np.asarray(others, np.float64)
    mean = float(gains.mean())
    if len(gains) < 2:
        return Estimate(mean, None, None)
    if (gains == gains[0]).all():
        # Without the rounding errors of a mean, so that equal ends tell of it.
        return Estimate(float(gains[0]), float(gains[0]), float(gains[0]))
    freedom = (distinct or len(gains)) - 1
    half = student_quantile(freedom) * float(gains.std()) / math.sqrt(freedom)
    return Estimate(mean, mean - half, mean + half)


def student_quantile(freedom: int) -> float:
    """The 97.5 % quantile of Student's t with so many degrees of `freedom`."""
    # The angle atan(t / sqrt(freedom)) has the density cos^(freedom - 1), which vanishes beyond this range.
    angles = np.linspace(0, min(math.pi / 2, 12 / math.sqrt(freedom)), 10_001)
    mass = np.cumsum(np.cos((angles[:-1] + angles[1:]) / 2) ** (freedom - 1))
    return math.sqrt(freedom) * math.tan(np.interp(0.95 * mass[-1], mass, angles[1:]))
