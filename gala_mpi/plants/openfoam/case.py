"""A user's OpenFOAM case, which is only ever read: its times, fields and mesh. Errors are ValueError. Local."""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from gala_mpi.plants.openfoam.foam_file import (
    Dictionary,
    dictionaries,
    exists,
    matches,
    number,
    read_dictionary,
    word,
    words,
)
from gala_mpi.plants.openfoam.mesh import CONSTRAINED, Mesh, Patch
from gala_mpi.plants.sections import NUMBER, nearest
from gala_mpi.text_files import excerpt

BASE_UNITS = ("kg", "m", "s", "K", "mol", "A", "cd")
DERIVED_UNITS = {"kg/(m.s2)": "Pa", "kg/s3": "W/m2"}
MESH = "polyMesh"
DERIVED_CONDITIONS = ("calculated", "extrapolatedCalculated")
# A solver keeps these current, though they may have no condition of their own.
SOLVER_FIELDS = ("p", "phi", "rho")


def time_folders(folder: Path) -> dict[float, Path]:
    """The folders in `folder` that are named like a time, in rising order."""
    found = {float(path.name): path for path in folder.glob("*/") if re.fullmatch(NUMBER, path.name)}
    return dict(sorted(found.items()))


def time_step_s(folder: Path) -> float:
    """The step with which a solver reached the time of this folder; 0 if no solver has written it."""
    path = folder / "uniform/time"
    return (number(read_dictionary(path), "deltaT") or 0.0) if exists(path) else 0.0


def unit_of(tokens: list[str]) -> str:
    """The unit of dimensions such as [0 1 -1 0 0 0 0], here "m/s", or [cm^2 s^-1]; empty if the tokens have none."""
    if named := re.search(r"\[ ([^]]*[A-Za-z][^]]*) \]", " ".join(tokens)):
        return named[1].replace("^", "").replace(" ", ".")
    found = re.search(r"\[((?: -?[0-9]+){5,7}) \]", " ".join(tokens))
    powers = dict(zip(BASE_UNITS, map(int, found[1].split() if found else ()), strict=False))
    above, below = (
        [f"{unit}{abs(power) if abs(power) > 1 else ''}" for unit, power in powers.items() if power * sign > 0]
        for sign in (1, -1)
    )
    unit = ".".join(above)
    if below:
        unit = f"{unit or 1}/{below[0] if len(below) == 1 else '(' + '.'.join(below) + ')'}"
    return DERIVED_UNITS.get(unit, unit)


def has_own_condition(field: Dictionary) -> bool:
    """Whether any patch has a condition for this field, as it must if the field is solved for."""
    conditions = dictionaries(dictionaries(field).get("boundaryField", {})).values()
    return any(not word(one, "type").startswith((*DERIVED_CONDITIONS, *CONSTRAINED)) for one in conditions)


class Case:
    """The case in the folder `path`, which must have a mesh and a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if not exists(path / "system/controlDict"):
            raise ValueError(f"{path} is no OpenFOAM case, as it lacks system/controlDict; name the case's own folder")
        if not exists(path / "constant/polyMesh/boundary"):
            if any(path.glob("constant/*/polyMesh")):
                raise ValueError(f"{path} has several regions, and a task file takes one; use --env-command")
            raise ValueError(f"{path} has no mesh in constant/polyMesh; run blockMesh, or the case's Allrun")
        self.times = time_folders(path)
        self._decomposed_times = [time_s for part in path.glob("processor*/") for time_s in time_folders(part)]
        self._meshes: dict[tuple[Path, ...], Mesh] = {}

    @functools.cached_property
    def controls(self) -> Dictionary:
        """The entries of its controlDict, or none if only OpenFOAM can read it."""
        return self.entries_if_readable("system/controlDict")

    def entries_if_readable(self, file: str) -> Dictionary:
        """Return a dictionary, or nothing if it is missing or only OpenFOAM can read it."""
        with contextlib.suppress(ValueError):
            return read_dictionary(self.path / file, self.path) if exists(self.path / file) else {}
        return {}

    def mesh_at(self, time_s: float) -> Mesh:
        """Return the mesh that a solver reads at this time: it searches back through earlier times, then constant."""
        folders = []
        for folder in [*(self.times[one] for one in reversed(self.times) if one <= time_s), self.path / "constant"]:
            if (folder / MESH).is_dir():
                folders.append(folder / MESH)
                if exists(folder / MESH / "faces"):
                    break
        if tuple(folders) not in self._meshes:
            self._meshes[tuple(folders)] = Mesh(folders)
        return self._meshes[tuple(folders)]

    def latest(self) -> Snapshot:
        """The last time."""
        if not self.times and not self._decomposed_times:
            raise ValueError(f"{self.path} has no time folder; run the case until its flow has developed")
        return self.snapshot(max([*self.times, *self._decomposed_times]))

    def snapshot(self, time_s: float) -> Snapshot:
        """The fields of one time."""
        if time_s in self.times:
            return Snapshot(self, time_s, self.times[time_s])
        if time_s in self._decomposed_times:
            raise ValueError(
                f"the time {time_s:.12g} exists only in processor folders; run reconstructPar -time {time_s:.12g} "
                f"in {self.path}"
            )
        close = sorted(sorted(self.times, key=lambda other: abs(other - time_s))[:3])
        names = ", ".join(self.times[other].name for other in close) or "none"
        raise ValueError(f"{self.path} has no time {time_s:.12g}; the nearest are {names}")


class Snapshot:
    """The fields that a case has stored in the `folder` of one time."""

    def __init__(self, case: Case, time_s: float, folder: Path) -> None:
        self.case = case
        self.time_s = time_s
        self.folder = folder
        self.mesh = case.mesh_at(time_s)
        self.fields = sorted(path.name.removesuffix(".gz") for path in folder.iterdir() if path.is_file())
        self._read: dict[str, Dictionary] = {}

    def field(self, name: str) -> Dictionary:
        """The entries of a field's file."""
        if name not in self.fields:
            raise ValueError(f"{self.folder} has no field {excerpt(name)}; {nearest(name, self.fields)}")
        if name not in self._read:
            self._read[name] = read_dictionary(self.folder / name, self.case.path)
        return self._read[name]

    def is_solved(self, name: str) -> bool:
        """Whether a field is known to be the solver's, and no function object's: it has initial and boundary values."""
        if name in SOLVER_FIELDS:
            return True
        first = next((one for one in self.case.times.values() if any(map(Path.is_file, one.iterdir()))), self.folder)
        return name in self.fields and exists(first / name) and has_own_condition(self.field(name))

    def unit(self, name: str) -> str:
        """A field's unit; empty if it has none, or only the running solver has the field."""
        return unit_of(words(self.field(name), "dimensions")) if name in self.fields else ""

    def condition(self, field: str, patch: Patch) -> Dictionary:
        """A field's boundary condition, which may stand under the patch's name, one of its groups or a pattern."""
        conditions = dictionaries(dictionaries(self.field(field)).get("boundaryField", {}))
        latest_first = list(reversed(conditions))
        keys = [patch.name, *(key for key in latest_first if key in patch.groups)]
        keys += [key for key in latest_first if matches(key, patch.name)]
        for key in keys:
            if key in conditions:
                return conditions[key]
        raise ValueError(
            f"{self.folder / field} has no condition for {patch.name} that can be read; start from a time that the "
            "solver has written"
        )


def files_below(folder: Path) -> Iterator[Path]:
    """All files in a folder and below, in a fixed order. Links are followed."""
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders.sort()
        yield from (path for name in sorted(names) if (path := Path(parent, name)).is_file())
