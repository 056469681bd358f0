"""A surge vessel: an integrator behind a valve's lag of 8 s and 40 s of dead time, with an unmeasured outflow."""

from collections.abc import Sequence
from typing import ClassVar

from suite.plants import Array
from suite.processes.kind import Loop, Pipe, Process

PERIOD_S = 10


class Level(Process):
    """Levels and flows are in per cent."""

    INPUTS: ClassVar = {"valve": 50.0}
    PARAMETERS: ClassVar = {
        "h_start": 50,
        "load0": 50,
        "load_step": 0,
        "t_load": 900,
        "dead_time": 40,
        "gain": 1,
        "noise": 0,
    }
    OUTPUTS = ("level",)
    LOOPS = ((0, 1),)
    STRESSES: ClassVar = {
        **{f"dead time {seconds} s": (f"parameters.dead_time={seconds}",) for seconds in (20, 30, 50, 60)},
        "gain 1.5": ("parameters.gain=1.5",),
        "noise": ("parameters.noise=0.2",),
        "lasting load": ("duration=5000", "parameters.load0=50", "parameters.load_step=-30"),
    }

    def begin(self) -> None:
        self._level = self.values["h_start"]
        self._flow = self.values["load0"]
        self._pipe = Pipe(self.values["dead_time"], self._flow)
        self.values["level"] = self.measured(self._level)

    def simulate_period(self) -> None:
        values = self.values
        for second in range(PERIOD_S * self.periods, PERIOD_S * (self.periods + 1)):
            self._flow += (values["valve"] - self._flow) / 8
            load = values["load0"] + values["load_step"] * (second >= values["t_load"])
            self._level += 0.004 * values["gain"] * (self._pipe(self._flow) - load)
        values["level"] = self.measured(self._level)


class Controller:
    """A PI with a weighted set point."""

    def __init__(self, gains: Sequence[float] = (4.05, 22.6, 0.49)) -> None:
        self._loop = Loop(*gains, bounds=(0, 100), rest=50)

    def __call__(self, observation: Array) -> list[float]:
        return [self._loop(*observation[:2])]
