"""The section [openfoam.sensors]: probes of fields, and columns of the case's function objects. Local.

Both are read from the files of function objects: those of the probes are ours. Errors are ValueError.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from gala_mpi.plants.openfoam.case import Snapshot
from gala_mpi.plants.tables import Table, wrong

PROBE_KEYS = ("field", "at")
COLUMN_KEYS = ("function", "column", "file", "row")
KEYS = (*PROBE_KEYS, *COLUMN_KEYS, "component", "unit")
# The components of vectors, symmetric tensors and tensors, by their number.
COMPONENTS = {
    3: ("x", "y", "z"),
    6: ("xx", "xy", "xz", "yy", "yz", "zz"),
    9: ("xx", "xy", "xz", "yx", "yy", "yz", "zx", "zy", "zz"),
}
# What OpenFOAM takes for one word. Nothing else may go into its dictionaries.
WORD = r"[A-Za-z_](?:[\w.:,=+<>-]|\([\w.:,=+<>()-]*\))*"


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


def read_sensors(section: Table, snapshot: Snapshot) -> dict[str, Sensor]:
    """All sensors by name. The probes of one field share a function object."""
    sensors: dict[str, Sensor] = {}
    probes: dict[str, int] = {}
    for name, table in _tables(section).items():
        is_probe = any(key in table for key in PROBE_KEYS)
        if is_probe == any(key in table for key in COLUMN_KEYS):
            raise ValueError(f"[{table.title}] needs either field and at, or function and column")
        component = table.choice("component", (*COMPONENTS[3], *COMPONENTS[9])) or ""
        unit = table.text("unit", '"N"') if "unit" in table else ""
        if is_probe:
            field = _word(table, "field", '"p"')
            probes[field] = probes.get(field, 0) + 1
            function = f"galaProbes{list(probes).index(field)}"
            point = table.vector("at", "[0, 0, 0]")
            unit = unit or snapshot.unit(field)
            sensors[name] = Sensor(name, function, probes[field], field, "", component, unit, point)
        else:
            file, row = (table.text(key, '"NAME"') if key in table else "" for key in ("file", "row"))
            function = _word(table, "function", '"forces"')
            sensors[name] = Sensor(name, function, _column(table), file, row, component, unit)
    return sensors


def _tables(section: Table) -> dict[str, Table]:
    return {
        name: Table(f"{section.title}.sensors.{name}", values, KEYS, section.folder)
        for name, values in section.section("sensors").items()
    }


def _word(table: Table, key: str, example: str) -> str:
    text = table.text(key, example)
    if not re.fullmatch(WORD, text, re.ASCII):
        raise wrong(table.label(key), text, f"a name as OpenFOAM spells it, such as {example}")
    return text


def _column(table: Table) -> str | int:
    column = table.required("column", '"Cd"')
    if isinstance(column, str) or (type(column) is int and column > 0):
        return column
    raise wrong(table.label("column"), column, 'a name such as "Cd", or a position from 1 after the time')
