"""Controllers of vessel.cpp: from the pressure in Pa to the opening of the valve in percent."""

from collections.abc import Sequence


class PI:
    """Each episode gets a new instance, so the integral starts at zero."""

    def __init__(self) -> None:
        self.integral = 0.0

    def __call__(self, observation: Sequence[float]) -> float:
        error = (observation[0] - 101325) / 100
        self.integral += error
        return 50 - 15 * error - 1.25 * self.integral


def optimal(observation: Sequence[float]) -> float:
    """The linear-quadratic regulator."""
    cost, gain = 1.0, 0.0
    for _ in range(50):
        gain = 0.475 * cost / (0.5 + 0.25 * cost)
        cost = 1 + 0.95 * cost * (0.95 - 0.5 * gain)
    return 50 - 25 * gain * (observation[0] - 101325) / 100
