"""A conventional controller for the cylinder, to compare a policy with."""

from collections.abc import Sequence

# The best of a grid, on the snapshots for training.
GAIN_S_PER_M = 0.32


def proportional(pressures: Sequence[float]) -> float:
    """The jets' speed in m/s, from the difference in pressure across the wake, one diameter behind the cylinder."""
    return GAIN_S_PER_M * (pressures[2] - pressures[0])
