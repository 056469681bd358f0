"""The section [openfoam.entries]: numbers in the case's dictionaries, as parameters of the task.

A number is replaced where it is written, so that OpenFOAM derives all that depends on it from the new one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

from gala_mpi.plants.openfoam.actuators import Boundary
from gala_mpi.plants.openfoam.case import Case, unit_of
from gala_mpi.plants.openfoam.foam_file import Place, exists, leaves, number, read_dictionary, sources_of, words
from gala_mpi.plants.openfoam.named_files import relative_name
from gala_mpi.plants.plant import Variable
from gala_mpi.plants.sections import Section, Text, nearest, read_section, wrong
from gala_mpi.text_files import excerpt

# The coupling appends its own values for these to the controlDict.
REPLACED = ("startTime", "endTime", "deltaT", "maxDeltaT")
# Only utilities read these, before any episode.
PREPARING = ("blockMeshDict", "snappyHexMeshDict", "decomposeParDict", "setFieldsDict", "topoSetDict")


class EntrySection(Section, frozen=True):
    """One number of [openfoam.entries]. Slashes in `entry` lead into dictionaries."""

    file: Annotated[Text, '"constant/transportProperties"']
    entry: Annotated[Text, '"nu"']


@dataclass(frozen=True)
class Entry:
    """A number at a `place` of the `file` of this name in the case, after the words of any `dimensions`."""

    file: Path
    place: Place
    dimensions: tuple[str, ...]
    variable: Variable

    def setting(self, value: float) -> str:
        """Return the statement that gives it this value, if it stands in its place."""
        keys = self.place.keys
        return f" {' { '.join(keys)} {' '.join(self.dimensions)} {value:.17g};{' }' * (len(keys) - 1)} "


def read_entries(tables: Mapping[str, Any], case: Case, boundaries: Iterable[Boundary]) -> dict[str, Entry]:
    """All entries by name, for a task whose actuators have these `boundaries`. Raises ValueError."""
    patches = {place: boundary.patch for boundary in boundaries for place in boundary.sources}
    entries: dict[str, Entry] = {}
    for name, values in tables.items():
        section = read_section(EntrySection, f"openfoam.entries.{name}", values)
        entry = read_entry(section, case)
        if entry.place in patches:
            raise ValueError(
                f"{section.label('entry')}: the actuated patch {patches[entry.place]} would keep the values that "
                "follow from the old number; make a case for each value, and name them in conditions"
            )
        for other in entries:
            if entries[other].place == entry.place:
                raise ValueError(f"{section.label('entry')}: {other} is the same number; keep one of the two")
        entries[name] = entry
    return entries


def read_entry(section: EntrySection, case: Case) -> Entry:
    """One entry. Raises ValueError."""
    file = PurePosixPath(section.file)
    if file.parts[:1] not in (("constant",), ("system",)) or ".." in file.parts or not exists(case.path / file):
        raise wrong(section.label("file"), str(file), "a file in the case's constant or system folder")
    keys = tuple(section.entry.split("/"))
    if file.name in PREPARING:
        raise ValueError(f"{section.label('file')}: no solver reads {file.name}; make a case for each value instead")
    parent = entries = whole = read_dictionary(case.path / file, case.path)
    for key in keys:
        known = list(entries) if isinstance(entries, dict) else []
        if key not in known:
            raise ValueError(f"{section.label('entry')}: {file} has no entry {excerpt(key)}; {nearest(key, known)}")
        parent = entries
        entries = entries[key]
    start = number(parent, keys[-1])
    if start is None:
        raise ValueError(f"{section.label('entry')}: {keys[-1]} in {file} is no single number; name one, as in a/b/c")
    place = parent[keys[-1]].place
    for key in REPLACED:
        if key in case.controls and place in sources_of({key: case.controls[key]}):
            raise ValueError(
                f"{section.label('entry')}: a new {key} would have no effect; use snapshots, duration or solver_step"
            )
    if sum(tokens.place == place for tokens in leaves(whole)) > 1:
        raise ValueError(
            f"{section.label('entry')}: {file} includes {place.path.name} several times, and all would change; repeat "
            f"{keys[-1]} after the #include that you mean"
        )
    tokens = words(parent, keys[-1])
    variable = Variable("parameter", unit_of(tokens), start=start)
    return Entry(relative_name(place.path, case.path), place, tuple(tokens[:-1]), variable)
