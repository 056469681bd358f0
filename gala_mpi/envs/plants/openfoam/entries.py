"""The section [openfoam.entries]: numbers in the case's dictionaries, as parameters of the task. Local."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import PurePosixPath

from gala_mpi.envs.plants.openfoam.case import Case, unit_of
from gala_mpi.envs.plants.openfoam.foam_file import content_of, exists, number, read_dictionary, words
from gala_mpi.envs.plants.plant import Variable
from gala_mpi.envs.plants.tables import Table, nearest, wrong
from gala_mpi.text_files import excerpt

ENTRY_KEYS = ("file", "entry")
# The coupling appends its own values for these to the controlDict.
REPLACED = ("startTime", "endTime", "deltaT", "maxDeltaT")


@dataclass(frozen=True)
class Entry:
    """The number that these nested `keys` lead to in a `file` of the case."""

    file: str
    keys: tuple[str, ...]
    variable: Variable

    def setting(self, value: float) -> str:
        """The text that gives it this value if it is appended to the file."""
        return f"{' { '.join(self.keys)} {value:.17g};{' }' * (len(self.keys) - 1)}"


def read_entries(section: Table, case: Case) -> dict[str, Entry]:
    """All entries by name. Raises ValueError."""
    return {
        name: read_entry(Table(f"{section.title}.entries.{name}", values, ENTRY_KEYS, section.folder), case)
        for name, values in section.section("entries").items()
    }


def read_entry(table: Table, case: Case) -> Entry:
    """One entry. Raises ValueError."""
    file = PurePosixPath(table.text("file", '"constant/transportProperties"'))
    if file.parts[:1] not in (("constant",), ("system",)) or ".." in file.parts or not exists(case.path / file):
        raise wrong(table.label("file"), str(file), "a file in the case's constant or system folder")
    keys = tuple(table.text("entry", '"nu"').split("/"))
    if str(file) == "system/controlDict" and keys[0] in REPLACED:
        raise ValueError(
            f"{table.label('entry')}: {keys[0]} would have no effect; use snapshots, duration or solver_step"
        )
    parent = entries = read_dictionary(case.path / file)
    for key in keys:
        known = list(entries) if isinstance(entries, dict) else []
        if key not in known:
            raise ValueError(f"{table.label('entry')}: {file} has no entry {excerpt(key)}; {nearest(key, known)}")
        parent = entries
        entries = entries[key]
    start = number(parent, keys[-1])
    if start is None:
        raise ValueError(f"{table.label('entry')}: {keys[-1]} in {file} is no single number; name one, as in a/b/c")
    if re.search(rf"\$\S*\b{re.escape(keys[-1])}\b", content_of(case.path / file).decode(errors="replace")):
        raise ValueError(
            f"{table.label('entry')}: the entries of {file} that use ${keys[-1]} would keep its old value; name those"
        )
    return Entry(str(file), keys, Variable("parameter", unit_of(words(parent, keys[-1])), start=start))
