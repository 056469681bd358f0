"""The case's own function objects, and what an episode changes of them so that sensors read current values.

Only a function that is known to leave the flow alone gets another schedule. Any other runs when the case says, and
where an episode cannot keep to that, or a sensor could be stale for it, the case is refused with a ValueError.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from gala_mpi.plants.openfoam.foam_file import Dictionary, dictionaries, is_on, listed_words, number, word
from gala_mpi.plants.openfoam.sensors import Sensor
from gala_mpi.plants.sections import nearest

# These types only compute fields or values, which a sensor or another function may read.
DERIVING = frozenset(
    """
    add AMIWeights binField blendingFactor cloudInfo columnAverage comfort components continuityError CourantNo Curle
    ddt ddt2 derivedFields DESModelRegions div enstrophy fieldAverage fieldCoordinateSystemTransform fieldExtents
    fieldMinMax flowType flux fluxSummary forceCoeffs forces grad heatTransferCoeff histogram interfaceHeight Lambda2
    LambVector log MachNo mag magSqr momentum momentumError multiFieldValue multiply nearWallFields norm patchProbes
    PecletNo phaseForces pow pressure probes propellerInfo proudmanAcousticPower Q reference resolutionIndex residuals
    solverInfo streamFunction subtract surfaceFieldValue surfaceInterpolate thermoCoupleProbes timeInfo
    turbulenceFields valueAverage volFieldValue vorticity wallHeatFlux wallShearStress XiReactionRate yPlus zeroGradient
    """.split()  # noqa: SIM905
)
# These only write files.
WRITING = frozenset(
    """
    areaWrite caseInfo dataCloud ensightCloud ensightWrite sets streamLine surfaces vtkCloud vtkWrite
    wallBoundedStreamLine writeCellCentres writeCellVolumes writeDictionary writeObjects
    """.split()  # noqa: SIM905
)
# These act on the flow or the run, and leave no derived field behind. A type in none of the lists may do both.
ONLY_ACTING = frozenset(
    "abort energyTransport limitFields runTimeControl scalarTransport setFlow setTimeStep systemCall".split()  # noqa: SIM905
)
AT_WRITE_TIMES = ("writeTime", "outputTime")
SCHEDULE_KEYS = frozenset(["executeControl", "executeInterval"])
WINDOW_KEYS = frozenset(["timeStart", "timeEnd", "controlMode"])
EVERY_STEP = ("timeStep", 1.0)


class Functions:
    """The functions in the expanded `controls` of a case.

    Args:
        controls: The entries of its controlDict.
        sensors: All sensors of the task.
        is_solved: Whether the solver itself keeps the field of a name current.
    """

    def __init__(self, controls: Dictionary, sensors: Sequence[Sensor], is_solved: Callable[[str], bool]) -> None:
        self._enabled = enabled_functions(controls)
        self._sensors = sensors
        self._is_solved = is_solved
        self._read_by_sensors = {sensor.function for sensor in sensors if sensor.point is None}
        names = controls.get("functions", {})
        for sensor in sensors:
            if sensor.point is None and sensor.function not in names:
                problem = f"system/controlDict has no function {sensor.function}"
                raise ValueError(f"the sensor {sensor.name}: {problem}; {nearest(sensor.function, names)}")

    def overrides(self, period_s: float, span_s: tuple[float, float]) -> Iterator[str]:
        """Yield the entries to merge into the functions, for episodes that lie between the two times of `span_s`."""
        may_read_derived = not all(sensor.point and self._is_solved(sensor.file) for sensor in self._sensors)
        for name, entries in self._enabled.items():
            if self._may_act(entries):
                self._check_schedule(name, period_s)
                self._check_never_stale(name, span_s)
            elif name in self._read_by_sensors:
                yield from (f"{name} {{ {each_period(verb, period_s)} }}" for verb in _sparse_verbs(entries))
            elif may_read_derived and word(entries, "type") in DERIVING:
                if SCHEDULE_KEYS & entries.keys():
                    yield f"{name} {{ executeControl timeStep; executeInterval 1; }}"
                # The times of an average say what it is the average of.
                if WINDOW_KEYS & entries.keys() and word(entries, "type") != "fieldAverage":
                    yield f"{name} {{ controlMode time; timeStart -1e30; timeEnd 1e30; }}"

    def _may_act(self, entries: Dictionary) -> bool:
        """Any function acts that stores its result in a field of the solver."""
        return word(entries, "type") not in DERIVING | WRITING or self._is_solved(word(entries, "result"))

    def _check_schedule(self, name: str, period_s: float) -> None:
        """Refuse a function that may act, if an episode cannot run it when the case would."""
        entries = self._enabled[name]
        label = f"the function {name} of system/controlDict may act on the flow"
        if word(entries, "type") == "timeActivatedFileUpdate":
            raise ValueError(
                f"the function {name} of system/controlDict changes files, which an episode does not read again; "
                "disable it, and give the case the files that hold after the snapshots"
            )
        schedules = _schedules(entries).values()
        if EVERY_STEP not in schedules and any(control in AT_WRITE_TIMES for control, _ in schedules):
            raise ValueError(
                f"{label} at write times, which an episode does not have; replace its writeTime by runTime and an "
                "interval, or disable it"
            )
        if name in self._read_by_sensors and set(schedules) - {EVERY_STEP, ("adjustableRunTime", period_s)}:
            raise ValueError(
                f"{label}, so it keeps its schedule, but a sensor needs its row at each period's end; let it execute "
                "and write at every time step"
            )

    def _check_never_stale(self, name: str, span_s: tuple[float, float]) -> None:
        """Refuse a function that may act and pauses, if it may also derive a field that a sensor reads."""
        entries = self._enabled[name]
        if word(entries, "type") in ONLY_ACTING or name in self._read_by_sensors or _always_runs(entries, span_s):
            return
        for sensor in self._sensors:
            fields = [sensor.file] if sensor.point else _input_fields(self._enabled.get(sensor.function, {}))
            for field in fields:
                if not self._is_current(field, list(self._enabled.values())):
                    raise ValueError(
                        f"the sensor {sensor.name} could be stale: {field} may come from the function {name} of "
                        "system/controlDict, which keeps its schedule as it may act on the flow; let it execute at "
                        "every time step, or disable it"
                    )

    def _is_current(self, field: str, functions: Sequence[Dictionary]) -> bool:
        """Whether a field is the solver's, or one of these functions is known to derive it from such fields."""
        return self._is_solved(field) or any(
            _derives(entries, field) and all(self._is_current(one, functions[:index]) for one in _input_fields(entries))
            for index, entries in enumerate(functions)
        )


def enabled_functions(controls: Dictionary) -> dict[str, Dictionary]:
    """Return the function objects that a controlDict runs, by name and in their order."""
    functions = controls.get("functions", {})
    if not isinstance(functions, dict):
        raise ValueError("the functions of system/controlDict are a list; put them in { } in place of ( )")
    return {
        name: entries
        for name, entries in dictionaries(functions).items()
        if "type" in entries and is_on(entries, "enabled", default=True)
    }


def redirections(controls: Dictionary) -> Iterator[str]:
    """Yield entries that keep a copy's files in the copy, since a function's `directory` may be any of the user's."""
    for name, entries in enabled_functions(controls).items():
        if word(entries, "type") in WRITING and "directory" in entries:
            yield f'{name} {{ directory "<case>/postProcessing/{name}"; }}'


def each_period(verb: str, period_s: float) -> str:
    """Return the entries by which a function executes or writes once a period.

    For "write", they also make an adjusted time step end at the period's end.
    """
    return f"{verb}Control adjustableRunTime; {verb}Interval {period_s!r};"


def _schedules(entries: Dictionary) -> dict[str, tuple[str, float]]:
    """Return the control and the interval of "execute" and of "write". A function that writes executes first."""
    prefixes = {"execute": "execute", "write": "output" if "outputControl" in entries else "write"}
    return {
        verb: (word(entries, f"{prefix}Control") or "timeStep", number(entries, f"{prefix}Interval") or 1.0)
        for verb, prefix in prefixes.items()
    }


def _sparse_verbs(entries: Dictionary) -> list[str]:
    return [verb for verb, schedule in _schedules(entries).items() if schedule != EVERY_STEP]


def _always_runs(entries: Dictionary, span_s: tuple[float, float]) -> bool:
    """Whether a function executes at every step between two times."""
    start_s = number(entries, "timeStart") if "timeStart" in entries else -math.inf
    end_s = number(entries, "timeEnd") if "timeEnd" in entries else math.inf
    is_open = start_s is not None and end_s is not None and start_s <= span_s[0] and span_s[1] <= end_s
    return is_open and word(entries, "controlMode") in ("", "time") and _schedules(entries)["execute"] == EVERY_STEP


def _input_fields(entries: Dictionary) -> list[str]:
    fields = [word(entries, "field"), word(entries, "weightField"), *listed_words(entries, "fields")]
    return [field for field in fields if field not in ("", "none")]


def _derives(entries: Dictionary, field: str) -> bool:
    """Whether a function is known to derive a field. Without a `result`, that is named like vorticity or mag(U)."""
    kind = word(entries, "type")
    if "result" in entries:
        return kind in DERIVING and field == word(entries, "result")
    return kind in DERIVING and field in (kind, f"{kind}({','.join(_input_fields(entries))})")
