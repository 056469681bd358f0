"""Whether the returns of a run have fallen by more than the noise of its episodes explains."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from gala_mpi.evaluation.estimates import student_quantile

# A mean needs so many episodes, and as many as the job has simulators: short episodes end first.
LEAST_EPISODES = 5
# The 95 % interval of a difference is widened by this factor, since the best of several means is a lucky one.
WIDENING = 1.5
# A fall by less than this share of the span of all means does not count.
LEAST_SHARE = 0.05
# Means of equal returns differ by less than this share.
ROUNDING = 1e-6


@dataclass(frozen=True)
class Sample:
    """The returns of some `episodes`. `index` is that of their middle stage, or of their evaluation."""

    episodes: int
    mean: float
    variance: float
    index: int

    @classmethod
    def of(cls, returns: Sequence[float], index: int = 0) -> Sample:
        """Summarise one or more returns."""
        variance = float(np.var(returns, ddof=1)) if len(returns) > 1 else 0.0
        return cls(len(returns), float(np.mean(returns)), variance, index)


def is_below(low: Sample, high: Sample) -> bool:
    """Whether the noise of the episodes cannot explain that the mean of `low` is lower."""
    freedom = max(low.episodes + high.episodes - 2, 1)
    error = math.sqrt(low.variance / low.episodes + high.variance / high.episodes)
    return high.mean - low.mean > WIDENING * student_quantile(freedom) * error + ROUNDING * abs(high.mean)


def better_than_last(samples: Sequence[Sample]) -> Sample | None:
    """The best of the `samples`, if the last one is clearly worse."""
    best = max(samples, key=lambda sample: sample.mean)
    span = best.mean - min(sample.mean for sample in samples)
    matters = best.mean - samples[-1].mean > LEAST_SHARE * span
    return best if matters and is_below(samples[-1], best) else None
