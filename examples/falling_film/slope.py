"""A simple controller: each jet acts in proportion to the slope of the flow rate just upstream of it."""

from numpy import float32
from numpy.typing import NDArray

GAIN = 0.5
# The sensors nearest to each jet, and a little upstream of these.
NEAR, UPSTREAM = [10, 20, 30, 40, 49], [8, 18, 28, 38, 48]


def control(sensors: NDArray[float32]) -> NDArray[float32]:
    """Five jet strengths from 50 flow rates."""
    return GAIN * (sensors[NEAR] - sensors[UPSTREAM])
