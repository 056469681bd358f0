"""What is appended to the copy's controlDict. OpenFOAM merges it into the user's entries. Local."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from gala_mpi.envs.plants.openfoam.foam_file import Dictionary, dictionaries, is_on, number, word
from gala_mpi.envs.plants.openfoam.sensors import Sensor
from gala_mpi.envs.plants.plant import Timing
from gala_mpi.envs.plants.tables import ROUNDING, nearest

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
# Function objects that act on the flow, the run or the machine. When they do so is part of the case.
ACTING = ("scalarTransport", "energyTransport", "setFlow", "setTimeStep", "runTimeControl", "abort", "systemCall")
SCHEDULE_KEYS = frozenset(["executeControl", "executeInterval"])
WINDOW_KEYS = frozenset(["timeStart", "timeEnd", "controlMode"])


def time_name(time_s: float) -> str:
    """A time's folder, as the solver spells it under these settings."""
    return f"{time_s:.{DIGITS}g}"


class Controls:
    """Settings for a case with these expanded `entries`. Raises ValueError.

    `field` is any that the solver has. `developed_step_s` is the time step at a snapshot, or 0.
    """

    def __init__(
        self, entries: Dictionary, timing: Timing, sensors: Sequence[Sensor], field: str, developed_step_s: float
    ) -> None:
        self.application = word(entries, "application")
        self._timing = timing
        self._sensors = sensors
        self._field = field
        self._functions = entries.get("functions", {})
        if not isinstance(self._functions, dict):
            raise ValueError("the functions of system/controlDict are a list; put them in { } in place of ( )")
        for name, function in dictionaries(self._functions).items():
            if word(function, "type") == "timeActivatedFileUpdate" and is_on(function, "enabled", default=True):
                raise ValueError(
                    f"the function {name} of system/controlDict changes files, which an episode does not read again; "
                    "disable it, and give the case the files that hold after the snapshots"
                )
        for sensor in sensors:
            if sensor.point is None and sensor.function not in self._functions:
                problem = f"system/controlDict has no function {sensor.function}"
                raise ValueError(f"the sensor {sensor.name}: {problem}; {nearest(sensor.function, self._functions)}")
        own_step_s = number(entries, "deltaT") or 0.0
        if own_step_s <= 0:
            raise ValueError("system/controlDict has no deltaT above 0; add one")
        self._step_s = timing.period_s / max(math.ceil(timing.period_s / own_step_s * (1 - ROUNDING)), timing.substeps)
        # With an adjusted step, deltaT is often only a tiny first one.
        self.shortest_step_s = max(self._step_s, min(developed_step_s, timing.step_s)) * COLLAPSED_SHARE
        self._longest_step_s = min(number(entries, "maxDeltaT") or math.inf, timing.step_s)
        self._adjusts_step = is_on(entries, "adjustTimeStep", default=False)
        units_s = own_step_s if word(entries, "writeControl") in ("", "timeStep") else 1.0
        self._write_interval_s = (number(entries, "writeInterval") or math.inf) * units_s

    def text(self, start_s: float, periods: int, *, writes_fields: bool) -> str:
        """The entries for a run of so many periods, at whose end the solver is held too."""
        writing = self._recording(periods) if writes_fields else f"writeControl timeStep; writeInterval {NEVER};"
        own = [*self._own_functions(), *self._derived_fields()]
        functions = "\n    ".join([*own, *self._probes(), *self._guard(), *self._gate()])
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

    def _each_period(self, verb: str) -> str:
        """For "write", this also makes an adjusted time step end at the period's end."""
        return f"{verb}Control adjustableRunTime; {verb}Interval {self._timing.period_s!r};"

    def _own_functions(self) -> Iterator[str]:
        """Those that sensors read execute and write at every step if they did, and otherwise once a period."""
        for name in dict.fromkeys(sensor.function for sensor in self._sensors if sensor.point is None):
            entries = self._functions[name] if isinstance(self._functions[name], dict) else {}
            for verb in ("execute", "write"):
                is_by_steps = word(entries, f"{verb}Control") in ("", "timeStep")
                if not is_by_steps or (number(entries, f"{verb}Interval") or 1) > 1:
                    yield f"{name} {{ {self._each_period(verb)} }}"

    def _derived_fields(self) -> Iterator[str]:
        """Make functions execute at every step of an episode, since a sensor may read a field that they derive."""
        read_by_sensors = {sensor.function for sensor in self._sensors}
        for name, entries in dictionaries(self._functions).items():
            kind = word(entries, "type")
            may_derive = name not in read_by_sensors and kind not in ACTING
            # An episode has no write times, so such a function would never execute.
            waits_for_writing = word(entries, "executeControl") in ("writeTime", "outputTime")
            if waits_for_writing or (may_derive and SCHEDULE_KEYS & entries.keys()):
                yield f"{name} {{ executeControl timeStep; executeInterval 1; }}"
            # The times of an average say what it is the average of.
            if may_derive and WINDOW_KEYS & entries.keys() and kind != "fieldAverage":
                yield f"{name} {{ controlMode time; timeStart -1e30; timeEnd 1e30; }}"

    def _probes(self) -> Iterator[str]:
        probes = [sensor for sensor in self._sensors if sensor.point]
        for name, field in {sensor.function: sensor.file for sensor in probes}.items():
            yield self._probe(name, field, [one.point for one in probes if one.point and one.function == name])

    def _probe(self, name: str, field: str, points: Sequence[Sequence[float]]) -> str:
        locations = " ".join(f"({' '.join(map(repr, point))})" for point in points)
        return (
            f'{name} {{ type probes; libs ("libsampling.so"); {self._each_period("write")} '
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
            f"{self._each_period('execute')} writeControl none; }}"
        )
        for name in (ARRIVAL, DEPARTURE, BARRIER):
            yield self._probe(name, GATE_FIELD, [(0, 0, 0)])
