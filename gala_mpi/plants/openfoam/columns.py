"""The files that function objects write below postProcessing, read as they grow. Errors are ValueError. Local.

The last comment line names the columns. Their order, and whether a vector's components have names, differ between
versions of OpenFOAM.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from gala_mpi.plants.openfoam.sensors import COMPONENTS, Sensor
from gala_mpi.plants.sections import nearest
from gala_mpi.text_files import excerpt

# A number or a word, or several of them in parentheses.
CELL = re.compile(r"[^\s()]\S*|\([^()]*\)")
HEAD_BYTES = 2**20
# A probe that lies in no cell reads -1e300.
NOT_FOUND = -1e299


def head_of(path: Path) -> tuple[list[str], list[str]]:
    """The names of a file's columns, and its first row; either may be empty."""
    with path.open("rb") as file:
        lines = file.read(HEAD_BYTES).decode(errors="replace").splitlines()
    names: list[str] = []
    for line in filter(str.strip, lines):
        if not line.startswith("#"):
            return names, CELL.findall(line)
        # As in "(total_x total_y total_z)", but not "max(T)".
        names = [name if name.count("(") == name.count(")") else name.strip("()") for name in line[1:].split()]
        # continuityError writes one before each name.
        names = [name for name in names if name != "#"]
    return names, []


class Sensors:
    """The `sensors` in the `results` folder of a solver that began at `start_s`, and has written its first rows."""

    def __init__(self, results: Path, sensors: Sequence[Sensor], start_s: float) -> None:
        by_file: dict[Path, list[Sensor]] = {}
        for sensor in sensors:
            by_file.setdefault(_file_of(sensor, results), []).append(sensor)
        self._files = [GrowingFile(path, its_sensors, start_s) for path, its_sensors in by_file.items()]

    def read(self) -> dict[str, float]:
        """Each sensor's latest value, and under its `mean_name` its mean over the time since the last call."""
        values: dict[str, float] = {}
        for file in self._files:
            values |= file.read()
        return values

    def check_reached(self, time_s: float) -> None:
        """Refuse a file whose rows, as far as they are read, end before this time: its sensors would lag."""
        for file in self._files:
            if file.last_s < time_s:
                raise ValueError(
                    f"{file.function} has written no row at the end of a period, but only up to {file.last_s:.9g} s; "
                    "check its timeEnd, and write writeControl in place of outputControl"
                )


class GrowingFile:
    """One file, with the sensors that read it."""

    def __init__(self, path: Path, sensors: Sequence[Sensor], start_s: float) -> None:
        self._path = path
        self._offset = 0
        self.last_s = start_s
        self.function = sensors[0].function
        names, cells = head_of(path)
        self._positions = [(sensor, _position(sensor, names, cells)) for sensor in sensors]

    def read(self) -> dict[str, float]:
        """The last of the new rows, and their means, for which each counts for the time since the one before."""
        with self._path.open("rb", buffering=0) as file:
            file.seek(self._offset)
            text = file.readall().rpartition(b"\n")[0]
        self._offset += len(text)
        lines = [line for line in text.decode(errors="replace").splitlines() if line.strip() and line[0] != "#"]
        rows = [_flat(CELL.findall(line)) if "(" in line else line.split() for line in lines]
        values = {}
        for sensor, position in self._positions:
            values[sensor.name], values[sensor.mean_name] = self._last_and_mean(sensor, position, rows)
        self.last_s = float(rows[-1][0])
        return values

    def _last_and_mean(self, sensor: Sensor, position: int, rows: list[list[str]]) -> tuple[float, float]:
        value = 0.0
        total = 0.0
        last_s = self.last_s
        for row in rows:
            if sensor.row and sensor.row not in row:
                continue
            time_s = float(row[0])
            if time_s > last_s:
                value = float(row[position])
                total += (time_s - last_s) * value
                last_s = time_s
            elif last_s > self.last_s:
                raise ValueError(
                    f"the sensor {sensor.name}: {sensor.function} writes several rows for each time; choose one by a "
                    'word in it, as in row = "PATCH"'
                )
        if last_s == self.last_s:
            which = f" with {excerpt(sensor.row)!r}" if sensor.row else ""
            raise ValueError(
                f"the sensor {sensor.name}: {sensor.function} has written no row{which} in the period after "
                f"{last_s:.9g} s; check its timeStart, timeEnd and the sensor's row"
            )
        return value, total / (last_s - self.last_s)


def _flat(cells: Sequence[str]) -> list[str]:
    return [part for cell in cells for part in (cell[1:-1].split() if cell[0] == "(" else [cell])]


def _file_of(sensor: Sensor, results: Path) -> Path:
    paths = sorted(path for path in (results / sensor.function).glob("*/*") if path.is_file())
    label = f"the sensor {sensor.name}"
    if not paths and sensor.point:
        raise ValueError(f"{label}: the solver has no field {sensor.file}; check its name")
    if not paths:
        raise ValueError(f"{label}: {sensor.function} writes no file; enable it, and set its writeToFile")
    names = [path.name for path in paths]
    if sensor.file:
        if sensor.file not in names:
            raise ValueError(
                f"{label}: {sensor.function} has no file {excerpt(sensor.file)}; {nearest(sensor.file, names)}"
            )
        return paths[names.index(sensor.file)]
    fitting = paths if len(paths) == 1 else [path for path in paths if sensor.column in head_of(path)[0]]
    if len(fitting) != 1:
        raise ValueError(f"{label}: {sensor.function} writes {', '.join(names)}; choose one by the key file")
    return fitting[0]


def _position(sensor: Sensor, names: list[str], cells: list[str]) -> int:
    """Where a sensor's number stands in a row without parentheses."""
    label = f"the sensor {sensor.name}"
    if isinstance(sensor.column, int):
        index = sensor.column
    elif sensor.column in names[1:]:
        index = names.index(sensor.column, 1)
        if len(names) == len(_flat(cells)):
            cells = _flat(cells)
        elif cells and len(names) != len(cells):
            raise ValueError(f"{label}: the header of {sensor.function} does not fit its rows; give column as a number")
    else:
        problem = f"{sensor.function} has no column {excerpt(sensor.column)}"
        raise ValueError(f"{label}: {problem}; {nearest(sensor.column, names[1:])}")
    if index >= len(cells):
        raise ValueError(f"{label}: {sensor.function} writes {max(len(cells) - 1, 0)} columns after the time; check it")
    parts = _flat(cells[index : index + 1])
    components = COMPONENTS.get(len(parts), ("",))
    if sensor.component not in components:
        remedy = f"set component to one of {', '.join(components)}" if components[0] else "delete component"
        raise ValueError(f"{label} reads {len(parts)} value{'s' if len(parts) > 1 else ''} at a time; {remedy}")
    _check_number(sensor, parts[0])
    return len(_flat(cells[:index])) + components.index(sensor.component)


def _check_number(sensor: Sensor, text: str) -> None:
    try:
        value = float(text)
    except ValueError:
        raise ValueError(f"the sensor {sensor.name} reads {excerpt(text)!r}; choose a column of numbers") from None
    if value < NOT_FOUND:
        raise ValueError(f"the probe {sensor.name} lies in no cell; move it into the fluid")
