"""A motor that turns a load through a shaft that resonates at 8 Hz, with no dead time and an unmeasured torque."""

from collections.abc import Sequence
from typing import ClassVar

from suite.plants import Array
from suite.processes.kind import Loop, Pipe, Process

PERIOD_MS = 10
STEP_S = 0.001


class Drive(Process):
    """Speeds and torques are shares of the rated ones. Both masses run up in 0.2 s at the rated torque."""

    INPUTS: ClassVar = {"torque": 0.0}
    PARAMETERS: ClassVar = {"load_step": 0, "t_load": 1000, "dead_time": 0, "gain": 1, "stiffness": 250, "noise": 0}
    OUTPUTS = ("motor_speed", "load_speed")
    LOOPS = ((1, 2),)
    STRESSES: ClassVar = {
        "longer dead time": ("parameters.dead_time=5",),
        "gain 1.5": ("parameters.gain=1.5",),
        "softer shaft": ("parameters.stiffness=175",),
        "noise": ("parameters.noise=0.005",),
    }

    def begin(self) -> None:
        self._motor = self._load = self._shaft = 0.0
        self._pipe = Pipe(self.values["dead_time"], 0.0)
        self._measure()

    def simulate_period(self) -> None:
        values = self.values
        for millisecond in range(PERIOD_MS * self.periods, PERIOD_MS * (self.periods + 1)):
            slip = self._motor - self._load
            self._shaft += STEP_S * values["stiffness"] * slip
            passed = self._shaft + 0.3 * slip
            resistance = 0.1 * self._load + values["load_step"] * (millisecond >= values["t_load"])
            self._motor += STEP_S * (values["gain"] * self._pipe(values["torque"]) - passed) / 0.2
            self._load += STEP_S * (passed - resistance) / 0.2
        self._measure()

    def _measure(self) -> None:
        self.values |= {"motor_speed": self.measured(self._motor), "load_speed": self.measured(self._load)}


class Controller:
    """A PI on the motor's speed, and damping by the difference of both speeds."""

    def __init__(self, gains: Sequence[float] = (12.5, 11.2, 0.6, 0.0358)) -> None:
        self._loop = Loop(*gains[:3], bounds=(-2, 2), rest=0)
        self._damping = gains[3]

    def __call__(self, observation: Array) -> list[float]:
        motor, load, set_point = observation[:3]
        return [min(max(self._loop(motor, set_point) - self._damping * (motor - load), -2), 2)]
