"""Estimates of a policy's return, each with its 95 % confidence interval.

`scipy.stats` takes 0.7 s to import, so each function imports it when it is called.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

RESAMPLES = 2000
PERCENTILES = (2.5, 97.5)

Returns = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Estimate:
    """A value, and its confidence interval; that of a single episode is not known."""

    value: float
    low: float | None
    high: float | None


def interquartile_mean(returns: Returns, axis: int = -1) -> Returns:
    """Average without the lowest and the highest quarter (Agarwal et al. 2021, arXiv:2108.13264)."""
    from scipy import stats

    means: Returns = stats.trim_mean(returns, 0.25, axis)
    return means


def estimate(returns: Sequence[float], seed: int, distinct: int | None = None) -> dict[str, Estimate]:
    """Estimate the mean, median and interquartile mean of some returns, with percentile bootstrap intervals.

    If only some of the episodes are `distinct`, each resample has that many: a repetition is no further evidence.
    SciPy's own bootstrap cannot draw fewer than it is given.
    """
    values = np.asarray(returns, np.float64)
    resamples = np.random.default_rng(seed).choice(values, (RESAMPLES, distinct or len(values)))
    estimates = {}
    for name, statistic in {"mean": np.mean, "median": np.median, "interquartile_mean": interquartile_mean}.items():
        interval = np.percentile(statistic(resamples, -1), PERCENTILES).tolist() if len(values) > 1 else (None, None)
        estimates[name] = Estimate(float(statistic(values, -1)), *interval)
    return estimates


def difference(returns: Sequence[float], others: Sequence[float], distinct: int | None = None) -> Estimate:
    """Estimate the mean of `returns` minus `others`, which are of the same seeds, with the paired t interval.

    It decides which of two is better, often from a few costly episodes. A bootstrap's would be too narrow then.
    If only some of the pairs are `distinct`, the interval is that of a sample of their number.
    """
    from scipy import stats

    gains = np.asarray(returns, np.float64) - np.asarray(others, np.float64)
    mean = float(gains.mean())
    if len(gains) < 2:
        return Estimate(mean, None, None)
    if (gains == gains[0]).all():
        # Without the rounding errors of a mean, so that equal ends tell of it.
        return Estimate(float(gains[0]), float(gains[0]), float(gains[0]))
    freedom = (distinct or len(gains)) - 1
    half_width = float(stats.t.ppf(0.975, freedom) * gains.std() / np.sqrt(freedom))
    return Estimate(mean, mean - half_width, mean + half_width)
