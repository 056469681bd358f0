"""A user's OpenFOAM case, which is only ever read: its times, fields and mesh. Errors are ValueError. Local."""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gala_mpi.envs.plants.openfoam.foam_file import Dictionary, dictionaries, exists, number, read_dictionary, words
from gala_mpi.envs.plants.openfoam.mesh import Mesh, Patch
from gala_mpi.envs.plants.tables import NUMBER, nearest
from gala_mpi.text_files import excerpt

BASE_UNITS = ("kg", "m", "s", "K", "mol", "A", "cd")
DERIVED_UNITS = {"kg/(m.s2)": "Pa", "kg/s3": "W/m2"}
# Larger files are meshes, fields, logs and results.
LARGEST_DICTIONARY_BYTES = 2**16


def time_folders(folder: Path) -> dict[float, Path]:
    """The folders in `folder` that are named like a time, in rising order."""
    found = {float(path.name): path for path in folder.glob("*/") if re.fullmatch(NUMBER, path.name)}
    return dict(sorted(found.items()))


def time_step_s(folder: Path) -> float:
    """The step with which a solver reached the time of this folder; 0 if no solver has written it."""
    path = folder / "uniform/time"
    return (number(read_dictionary(path), "deltaT") or 0.0) if exists(path) else 0.0


def unit_of(tokens: list[str]) -> str:
    """The unit of dimensions such as [0 1 -1 0 0 0 0], here "m/s"; empty if the tokens have none."""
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

    @functools.cached_property
    def mesh(self) -> Mesh:
        """The mesh of all times that have none of their own."""
        return Mesh([self.path / "constant/polyMesh"])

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
        self.time_s = time_s
        self.folder = folder
        has_mesh = (folder / "polyMesh").is_dir()
        self.mesh = Mesh([folder / "polyMesh", case.path / "constant/polyMesh"]) if has_mesh else case.mesh
        self.fields = sorted(path.name.removesuffix(".gz") for path in folder.iterdir() if path.is_file())
        self._read: dict[str, Dictionary] = {}

    def field(self, name: str) -> Dictionary:
        """The entries of a field's file."""
        if name not in self.fields:
            raise ValueError(f"{self.folder} has no field {excerpt(name)}; {nearest(name, self.fields)}")
        if name not in self._read:
            self._read[name] = read_dictionary(self.folder / name)
        return self._read[name]

    def unit(self, name: str) -> str:
        """A field's unit; empty if it has none, or only the running solver has the field."""
        return unit_of(words(self.field(name), "dimensions")) if name in self.fields else ""

    def condition(self, field: str, patch: Patch) -> Dictionary:
        """A field's boundary condition, which may stand under the patch's name, one of its groups or a pattern."""
        conditions = dictionaries(dictionaries(self.field(field)).get("boundaryField", {}))
        latest_first = list(reversed(conditions))
        keys = [patch.name, *(key for key in latest_first if key in patch.groups)]
        for key in latest_first:
            with contextlib.suppress(re.error):
                if key.startswith('"') and re.fullmatch(key.strip('"'), patch.name):
                    keys.append(key)
        for key in keys:
            if key in conditions:
                return conditions[key]
        raise ValueError(
            f"{self.folder / field} has no condition for {patch.name} that can be read; start from a time that the "
            "solver has written"
        )


def loose_files(case: Path) -> list[Path]:
    """The files in a case's top folder that its dictionaries might include."""
    return sorted(path for path in case.iterdir() if _may_be_dictionary(path))


def named_loose_files(case: Path, files: Iterable[Path]) -> list[Path]:
    """Those of them that these `files` name in quotes, directly or through one another."""
    others = loose_files(case)
    found: list[Path] = []
    waiting = list(filter(_may_be_dictionary, files))
    while waiting:
        names = set(re.findall(rb'([^"/\s]+)"', waiting.pop().read_bytes()))
        named = [path for path in others if os.fsencode(path.name) in names and path not in found]
        found += named
        waiting += named
    return sorted(found)


def _may_be_dictionary(path: Path) -> bool:
    return path.is_file() and path.stat().st_size <= LARGEST_DICTIONARY_BYTES


def files_below(folder: Path) -> Iterator[Path]:
    """All files in a folder and below, in a fixed order. Links are followed."""
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders.sort()
        yield from (path for name in sorted(names) if (path := Path(parent, name)).is_file())
