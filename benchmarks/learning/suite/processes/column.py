"""A distillation column with two coupled loops, by the transfer functions of Wood and Berry (1973)."""

import math
from collections.abc import Sequence
from typing import ClassVar

from suite.plants import Array
from suite.processes.kind import Loop, Pipe, Process

# A period is a minute, and has two steps. For each output and input: the gain, the lag and the dead time in minutes.
STEPS = 2
PATHS = {
    ("top", "reflux"): (12.8, 16.7, 1),
    ("top", "steam"): (-18.9, 21.0, 3),
    ("top", "feed"): (3.8, 14.9, 8),
    ("bottom", "reflux"): (6.6, 10.9, 7),
    ("bottom", "steam"): (-19.4, 14.4, 3),
    ("bottom", "feed"): (4.9, 13.2, 3),
}


class Column(Process):
    """All signals are deviations from the operating point. The feed is not measured."""

    INPUTS: ClassVar = {"reflux": 0.0, "steam": 0.0}
    PARAMETERS: ClassVar = {"feed_step": 0, "t_feed": 100, "dead_time_factor": 1, "gain": 1, "noise": 0}
    OUTPUTS = ("top", "bottom")
    LOOPS = ((0, 2), (1, 3))
    STRESSES: ClassVar = {
        "shorter dead time": ("parameters.dead_time_factor=0.5",),
        "longer dead time": ("parameters.dead_time_factor=1.5",),
        "gain 1.5": ("parameters.gain=1.5",),
        "noise": ("parameters.noise=0.02",),
    }

    def begin(self) -> None:
        steps = STEPS * self.values["dead_time_factor"]
        self._pipes = {path: Pipe(steps * dead_time, 0.0) for path, (_, _, dead_time) in PATHS.items()}
        self._parts = dict.fromkeys(PATHS, 0.0)
        self._measure()

    def simulate_period(self) -> None:
        values = self.values
        inputs = {name: values["gain"] * values[name] for name in self.INPUTS}
        inputs["feed"] = values["feed_step"] * (self.periods >= values["t_feed"])
        for path, (gain, lag, _) in PATHS.items():
            for _ in range(STEPS):
                target = gain * self._pipes[path](inputs[path[1]])
                self._parts[path] += (target - self._parts[path]) * -math.expm1(-1 / (STEPS * lag))
        self._measure()

    def _measure(self) -> None:
        for name in self.OUTPUTS:
            self.values[name] = self.measured(sum(part for path, part in self._parts.items() if path[0] == name))


class Controller:
    """Two PIs with weighted set points: the reflux holds the top, and the steam the bottom."""

    def __init__(self, gains: Sequence[float] = (0.84, 9.63, 0.553, 0.0905, 5.99, 1.08)) -> None:
        self._top = Loop(*gains[:3], bounds=(-0.5, 0.5), rest=0)
        self._bottom = Loop(*gains[3:], bounds=(-0.5, 0.5), rest=0)

    def __call__(self, observation: Array) -> list[float]:
        top, bottom, top_set_point, bottom_set_point = observation[:4]
        return [self._top(top, top_set_point), -self._bottom(bottom, bottom_set_point)]
