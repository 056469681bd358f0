"""A steam heater: an equal-percentage valve, two lags, 15 s of dead time, and an unmeasured change of the inlet."""

from collections.abc import Sequence
from typing import ClassVar

from suite.plants import Array
from suite.processes.kind import Loop, Pipe, Process

PERIOD_S = 5


class Exchanger(Process):
    """Temperatures are in degC. The plant's gain doubles over the range of the set points."""

    INPUTS: ClassVar = {"valve": 50.0}
    PARAMETERS: ClassVar = {"inlet": 20, "inlet_step": 0, "t_inlet": 450, "dead_time": 15, "gain": 1, "noise": 0}
    OUTPUTS = ("outlet",)
    LOOPS = ((0, 1),)
    STRESSES: ClassVar = {
        "shorter dead time": ("parameters.dead_time=8",),
        "longer dead time": ("parameters.dead_time=22",),
        "gain 1.5": ("parameters.gain=1.5",),
        "noise": ("parameters.noise=0.2",),
    }

    def begin(self) -> None:
        self._wall = self._heating()
        self._water = self.values["inlet"] + self._wall
        self._pipe = Pipe(self.values["dead_time"], self._water)
        self.values["outlet"] = self.measured(self._water)

    def simulate_period(self) -> None:
        values = self.values
        heating = self._heating()
        for second in range(PERIOD_S * self.periods, PERIOD_S * (self.periods + 1)):
            inlet = values["inlet"] + values["inlet_step"] * (second >= values["t_inlet"])
            self._wall += (heating - self._wall) / 12
            self._water += (inlet + self._wall - self._water) / 35
            outlet = self._pipe(self._water)
        values["outlet"] = self.measured(outlet)

    def _heating(self) -> float:
        return float(35 * 8 ** (self.values["gain"] * (self.values["valve"] / 100 - 0.5)))


class Controller:
    """A PID with a weighted set point."""

    def __init__(self, gains: Sequence[float] = (2.22, 10.4, 0.871, 1.84)) -> None:
        self._loop = Loop(*gains, bounds=(0, 100), rest=50)

    def __call__(self, observation: Array) -> list[float]:
        return [self._loop(*observation[:2])]
