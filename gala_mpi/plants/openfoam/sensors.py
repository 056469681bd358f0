"""The section [openfoam.sensors]: probes of fields, and columns of the case's function objects. Local.

Both are read from the files of function objects: those of the probes are ours. Errors are ValueError.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from gala_mpi.plants.openfoam.case import Snapshot
from gala_mpi.plants.sections import Section, Text, Vector, read_section, wrong

# The components of vectors, symmetric tensors and tensors, by their number.
COMPONENTS = {
    3: ("x", "y", "z"),
    6: ("xx", "xy", "xz", "yy", "yz", "zz"),
    9: ("xx", "xy", "xz", "yx", "yy", "yz", "zx", "zy", "zz"),
}
# What OpenFOAM takes for one word. Nothing else may go into its dictionaries.
WORD = r"[A-Za-z_](?:[\w.:,=+<>-]|\([\w.:,=+<>()-]*\))*"


def _as_word(label: str, text: str) -> str:
    if not re.fullmatch(WORD, text, re.ASCII):
        raise wrong(label, text, 'a name as OpenFOAM spells it, such as "p" or "forces"')
    return text


def _as_column(label: str, column: object) -> str | int:
    if isinstance(column, str) or (type(column) is int and column > 0):
        return column
    raise wrong(label, column, 'a name such as "Cd", or a position from 1 after the time')


class SensorSection(Section, frozen=True):
    """One sensor of [openfoam.sensors]: a probe has the first two keys, and a column some of the next four."""

    field: Annotated[Text, _as_word, '"p"'] | None = None
    at: Annotated[Vector, "[0, 0, 0]"] | None = None
    function: Annotated[Text, _as_word, '"forces"'] | None = None
    column: Annotated[str | int, _as_column, '"Cd"'] | None = None
    file: Text = ""
    row: Text = ""
    component: Literal["x", "y", "z", "xx", "xy", "xz", "yx", "yy", "yz", "zx", "zy", "zz"] | None = None
    unit: Annotated[Text, '"N"'] = ""


@dataclass(frozen=True)
class Sensor:
    """A `column` of a function object's `file`, by name, or by position from 1 after the time.

    Attributes:
        file: May be empty, if only one of its files has the column.
        row: A word that marks its rows, where there are several for each time; or empty.
        point: Where a probe lies, in m. `file` is then its field.
    """

    name: str
    function: str
    column: str | int
    file: str = ""
    row: str = ""
    component: str = ""
    unit: str = ""
    point: tuple[float, ...] | None = None

    @property
    def mean_name(self) -> str:
        """The name of its mean over a period."""
        return f"mean({self.name})"


def read_sensors(tables: Mapping[str, Any], snapshot: Snapshot) -> dict[str, Sensor]:
    """Read the section [openfoam.sensors]. The probes of one field share a function object."""
    sensors: dict[str, Sensor] = {}
    probes: dict[str, int] = {}
    for name, table in tables.items():
        section = read_section(SensorSection, f"openfoam.sensors.{name}", table)
        is_probe = bool(section.field or section.at)
        if is_probe == bool(section.function or section.column or section.file or section.row):
            raise ValueError(f"[{section.title}] needs either field and at, or function and column")
        component = section.component or ""
        if is_probe:
            field = section.require("field")
            probes[field] = probes.get(field, 0) + 1
            function = f"galaProbes{list(probes).index(field)}"
            point = section.require("at")
            unit = section.unit or snapshot.unit(field)
            sensors[name] = Sensor(name, function, probes[field], field, component=component, unit=unit, point=point)
        else:
            function = section.require("function")
            column = section.require("column")
            sensors[name] = Sensor(name, function, column, section.file, section.row, component, section.unit)
    return sensors
