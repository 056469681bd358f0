"""A simulator's own copy of the case, and the tables from which its solver reads the actuators' values. Local.

An actuated patch becomes `timeVaryingMappedFixedValue`, which ramps from one table to the next. The solver lists the
tables' time folders at its start, but reads a table only when it needs it. So the folders are links to two real ones,
whose tables are overwritten in turn.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from gala_mpi.envs.plants.openfoam.actuators import Actuators, Boundary
from gala_mpi.envs.plants.openfoam.case import Snapshot, files_below, loose_files, time_folders
from gala_mpi.envs.plants.openfoam.controls import ARRIVAL, DEPARTURE, time_name
from gala_mpi.envs.plants.openfoam.foam_file import Array, compressed, content_of

# A table's time lies this share of a period after the period's end. At its very time the solver would open the next.
LATENESS = 1e-3
# Before the name of a snapshot that is not in use. As a time, an episode that passes it would write into it.
SET_ASIDE = "galaSnapshot-"
SLOTS = ("even", "odd")
MAPPED = "type timeVaryingMappedFixedValue; mapMethod nearest; setAverage false;"


class CaseCopy:
    """A copy of the case `source` in the folder `path`, without any time. Raises OSError."""

    def __init__(self, source: Path, path: Path) -> None:
        self.path = path
        self.results = path / "postProcessing"
        self._tables = path / "constant/boundaryData"
        self._start_name = ""
        self._originals: dict[str, bytes] = {}
        self.remove()
        for name in ("constant", "system"):
            _copy(source / name, path / name)
        for loose in loose_files(source):
            shutil.copyfile(loose, path / loose.name)

    def restore(self, snapshot: Snapshot) -> bool:
        """Make the snapshot the only time of a cleared copy. Returns False if it has yet to be added."""
        self._start_name = time_name(snapshot.time_s)
        folders = self._in_all_parts(SET_ASIDE + self._start_name)
        for folder in folders:
            folder.rename(folder.with_name(self._start_name))
        return bool(folders)

    def written_times(self) -> list[Path]:
        """The time folders that an episode has written, also in the parts of a decomposed case."""
        parents = [self.path, *self.path.glob("processor*/")]
        return [one for parent in parents for one in time_folders(parent).values() if one.name != self._start_name]

    def add(self, snapshot: Snapshot, actuators: Actuators) -> None:
        """Copy a snapshot, with mapped conditions on the patches of its actuators."""
        name = time_name(snapshot.time_s)
        _copy(snapshot.folder, self.path / name)
        additions: dict[str, list[str]] = {}
        starts = {key: variable.start for key, variable in actuators.variables.items()}
        for boundary in actuators.boundaries:
            own = snapshot.field(boundary.field)["boundaryField"].get(boundary.patch, {})
            # Without a value the condition would read its tables at once. One that is shared or missing is uniform.
            value = "" if "value" in own else f"value uniform {_rows(boundary.values(starts)[:1])};"
            text = f"boundaryField {{ {boundary.patch} {{ {MAPPED} offset {_rows(0 * boundary.base[:1])}; {value} }} }}"
            additions.setdefault(f"{name}/{boundary.field}", []).append(text)
        for file, texts in additions.items():
            _rewrite(self.path / file, content_of(self.path / file), texts)

    def amend(self, additions: Mapping[str, Sequence[str]]) -> None:
        """Give dictionaries these entries after the user's own, in place of those that an earlier call appended."""
        for file in additions.keys() - self._originals.keys():
            self._originals[file] = content_of(self.path / file)
        for file, original in self._originals.items():
            _rewrite(self.path / file, original, additions.get(file, ()))

    def clear(self) -> None:
        """Remove all that an episode has written, and set its snapshot aside."""
        shutil.rmtree(self.results, ignore_errors=True)
        for folder in self.written_times():
            shutil.rmtree(folder)
        for folder in self._in_all_parts(self._start_name) if self._start_name else ():
            folder.rename(folder.with_name(SET_ASIDE + self._start_name))

    def lay_tables(self, boundaries: Iterable[Boundary], start_s: float, period_s: float, periods: int) -> None:
        """Make the time folders for an episode of so many periods."""
        for patch, centres in {boundary.patch: boundary.centres for boundary in boundaries}.items():
            folder = self._tables / patch
            shutil.rmtree(folder, ignore_errors=True)
            for slot in SLOTS:
                (folder / slot).mkdir(parents=True)
            (folder / "points").write_text(_listed(centres))
            for index in range(periods + 1):
                time_s = start_s + (index + LATENESS) * period_s if index else start_s
                (folder / time_name(time_s)).symlink_to(SLOTS[index % len(SLOTS)])

    def write_table(self, boundary: Boundary, index: int, values: Array) -> None:
        """Set the values (faces, components) that the boundary is to have after so many periods."""
        path = f"{self._tables}/{boundary.patch}/{SLOTS[index % len(SLOTS)]}/{boundary.field}"
        # All tables have one length. A file that is truncated and rewritten would be flushed to disk on closing.
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(_listed(values).encode())

    def save(self, folder: Path) -> None:
        """Copy it to `folder` without the gate's pipes, unless that exists. Of several simulators the first wins."""
        ignored = shutil.ignore_patterns(ARRIVAL, DEPARTURE, f"{SET_ASIDE}*")
        with contextlib.suppress(FileExistsError):
            shutil.copytree(self.path, folder, symlinks=True, ignore=ignored)

    def remove(self) -> None:
        """Remove the whole copy."""
        shutil.rmtree(self.path, ignore_errors=True)

    def _in_all_parts(self, name: str) -> list[Path]:
        return [*self.path.glob(name), *self.path.glob(f"processor*/{name}")]


def _copy(source: Path, target: Path) -> None:
    """Copy contents and no links, so that nothing can write into the user's case, which may be read-only."""
    for file in files_below(source):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


def _rewrite(path: Path, original: bytes, additions: Sequence[str]) -> None:
    compressed(path).unlink(missing_ok=True)
    path.write_bytes(original + "\n".join(["", "#inputMode merge", *additions, ""]).encode())


def _rows(values: Array) -> str:
    row = "(%17.10g %17.10g %17.10g)\n" if values.shape[1] > 1 else "%17.10g\n"
    return row * len(values) % tuple(values.ravel().tolist())


def _listed(values: Array) -> str:
    return f"{len(values)}\n(\n{_rows(values)})\n"
