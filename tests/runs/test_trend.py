"""The rule for whether returns have moved: its detections and its false alarms."""

import numpy as np
import pytest
from scipy import stats

from gala_mpi.runs.trend import Sample, Trend, best_before_fall, student_quantile, trend


@pytest.mark.parametrize("freedom", [1, 2, 8, 118, 100_000])
def test_the_quantile_is_students(freedom):
    assert student_quantile(freedom) == pytest.approx(stats.t.ppf(0.975, freedom), rel=1e-3)


@pytest.mark.parametrize(("unit", "offset"), [(1, 0), (1e-9, 0), (1, 1e4), (1e200, -1e202)])
def test_the_direction_is_found_in_any_unit(unit, offset):
    noise = np.random.default_rng(0).normal(size=(3, 50))
    low, same, high = (
        Sample.from_returns(offset + unit * (row + mean)) for row, mean in zip(noise, (0, 0, 2), strict=True)
    )
    assert (trend(low, high), trend(high, low), trend(low, same)) == (Trend.RISING, Trend.FALLING, Trend.FLAT)


def test_rounding_errors_are_no_trend():
    assert trend(Sample.from_returns([0.1] * 30), Sample(100, 0.1 - 1e-12, 0)) is Trend.FLAT


def test_many_looks_at_flat_returns_seldom_give_an_alarm_and_a_slow_fall_is_found():
    def alarms(runs):
        count = 0
        for returns in runs:
            first = Sample(100, returns[:100].mean(), 1)
            means = np.convolve(returns, np.ones(100) / 100, "valid")[::10]
            trends = (trend(first, Sample(100, mean, 1), looks=look) for look, mean in enumerate(means, 1))
            count += Trend.FALLING in trends
        return count

    flat = np.random.default_rng(0).normal(size=(200, 1500))
    assert alarms(flat) <= 1
    assert alarms(flat - np.linspace(0, 1, 1500)) >= 196


def test_a_fall_counts_only_if_it_matters_beside_what_was_gained():
    def best(*means):
        return best_before_fall([Sample(50, mean, 0.1, index) for index, mean in enumerate(means)])

    assert best(0, 100, 96) is None
    assert best(0, 100, 94).index == 1
