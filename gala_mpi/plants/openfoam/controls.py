"""What is appended to the copy's controlDict. OpenFOAM merges it into the user's entries. Local."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from gala_mpi.plants.openfoam.case import Snapshot, time_step_s
from gala_mpi.plants.openfoam.foam_file import Dictionary, is_on, number, word
from gala_mpi.plants.openfoam.functions import Functions, each_period, redirections
from gala_mpi.plants.openfoam.sensors import Sensor
from gala_mpi.plants.plant import Timing
from gala_mpi.plants.sections import ROUNDING

DIGITS = 12
# The function objects that write into the gate's pipes, and the field that names their files.
ARRIVAL = "galaArrival"
DEPARTURE = "galaDeparture"
GATE_FIELD = "galaGate"
# The function object at which the other ranks of a decomposed case wait for the first.
BARRIER = "galaBarrier"
# The function object that ends a run whose adjusted time step has fallen to this share of its usual length.
STEP_GUARD = "galaStepGuard"
COLLAPSED_SHARE = 1e-3
NEVER = 2**31 - 1


def time_name(time_s: float) -> str:
    """A time's folder, as the solver spells it under these settings."""
    return f"{time_s:.{DIGITS}g}"


class Controls:
    """Settings for a case with these expanded `entries`. Raises ValueError.

    `field` is any that the solver has. `snapshots` are those from which episodes start.
    """

    def __init__(
        self, entries: Dictionary, timing: Timing, sensors: Sequence[Sensor], field: str, snapshots: Sequence[Snapshot]
    ) -> None:
        self.application = word(entries, "application")
        self._timing = timing
        self._sensors = sensors
        self._field = field
        functions = Functions(entries, sensors, snapshots[0].is_solved)
        times_s = [snapshot.time_s for snapshot in snapshots]
        episode_s = (1 + timing.warm_up_periods + timing.periods) * timing.period_s
        overrides = functions.overrides(timing.period_s, (min(times_s), max(times_s) + episode_s))
        self._own_functions = [*overrides, *redirections(entries)]
        own_step_s = number(entries, "deltaT") or 0.0
        if own_step_s <= 0:
            raise ValueError("system/controlDict has no deltaT above 0; add one")
        self._step_s = timing.period_s / max(math.ceil(timing.period_s / own_step_s * (1 - ROUNDING)), timing.substeps)
        developed_step_s = time_step_s(snapshots[0].folder)
        # With an adjusted step, deltaT is often only a tiny first one.
        self.shortest_step_s = max(self._step_s, min(developed_step_s, timing.step_s)) * COLLAPSED_SHARE
        self._longest_step_s = min(number(entries, "maxDeltaT") or math.inf, timing.step_s)
        self._adjusts_step = is_on(entries, "adjustTimeStep", default=False)
        units_s = own_step_s if word(entries, "writeControl") in ("", "timeStep") else 1.0
        self._write_interval_s = (number(entries, "writeInterval") or math.inf) * units_s

    def text(self, start_s: float, periods: int, *, writes_fields: bool) -> str:
        """The entries for a run of so many periods, at whose end the solver is held too."""
        writing = self._recording(periods) if writes_fields else f"writeControl timeStep; writeInterval {NEVER};"
        functions = "\n    ".join([*self._own_functions, *self._probes(), *self._guard(), *self._gate()])
        return f"""
startFrom startTime;
startTime {time_name(start_s)};
stopAt endTime;
endTime {time_name(start_s + (periods + 1) * self._timing.period_s)};
deltaT {self._step_s!r};
maxDeltaT {self._longest_step_s!r};
{writing}
writePrecision {DIGITS};
timeFormat general;
timePrecision {DIGITS};
runTimeModifiable false;
functions
{{
    {functions}
}}
"""

    def _recording(self, periods: int) -> str:
        """Fields at the case's interval, and at least once. Adjusting steps to those times would change the episode."""
        interval_s = min(self._write_interval_s, periods * self._timing.period_s)
        return f"purgeWrite 0; writeControl runTime; writeInterval {interval_s!r};"

    def _probes(self) -> Iterator[str]:
        probes = [sensor for sensor in self._sensors if sensor.point]
        for name, field in {sensor.function: sensor.file for sensor in probes}.items():
            yield self._probe(name, field, [one.point for one in probes if one.point and one.function == name])

    def _probe(self, name: str, field: str, points: Sequence[Sequence[float]]) -> str:
        locations = " ".join(f"({' '.join(map(repr, point))})" for point in points)
        return (
            f'{name} {{ type probes; libs ("libsampling.so"); {each_period("write", self._timing.period_s)} '
            f"fields ( {field} ); probeLocations ({locations}); }}"
        )

    def _guard(self) -> Iterator[str]:
        """A run that adjusts its step does not overflow as it diverges, but crawls."""
        if self._adjusts_step:
            yield (
                f'{STEP_GUARD} {{ type runTimeControl; libs ("libutilityFunctionObjects.so"); log false; '
                f"conditions {{ collapsed {{ type minTimeStep; minValue {self.shortest_step_s!r}; }} }} }}"
            )

    def _gate(self) -> Iterator[str]:
        """These come last, so that all others have written their rows when the solver is held.

        Their field is first computed at a period's end. For a field that exists from the start, v1912 would write its
        header at once, and block at the shut pipe before the first period.

        Only the first rank blocks at a pipe. A further probe needs all ranks, so none can read the next table early.
        """
        yield (
            f'{GATE_FIELD} {{ type mag; libs ("libfieldFunctionObjects.so"); field {self._field}; result {GATE_FIELD}; '
            f"{each_period('execute', self._timing.period_s)} writeControl none; }}"
        )
        for name in (ARRIVAL, DEPARTURE, BARRIER):
            yield self._probe(name, GATE_FIELD, [(0, 0, 0)])
