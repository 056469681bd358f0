"""A conventional controller for the water heater, to compare a policy with."""

from collections.abc import Sequence

TARGET_DEGC = 50.0
PERIOD_S = 10.0
MOST_KW = 30.0


class PI:
    """Controls the tank's temperature, which the tap follows. The gains are the best of a grid on the training data."""

    def __init__(self, gain_kw_per_k: float = 3.0, reset_time_s: float = 60.0) -> None:
        self.gain_kw_per_k = gain_kw_per_k
        self.reset_time_s = reset_time_s
        self.integral_kw = 14.0

    def __call__(self, observation: Sequence[float]) -> float:
        """The power in kW, for an observation in the order of task.toml."""
        proportional_kw = self.gain_kw_per_k * (TARGET_DEGC - observation[1])
        integral_kw = self.integral_kw + proportional_kw * PERIOD_S / self.reset_time_s
        # Bounding the integral keeps it from winding up while the heater is at a limit.
        self.integral_kw = min(max(integral_kw, 0.0), MOST_KW)
        return self.integral_kw + proportional_kw
