"""The files outside `constant` and `system` that a case's dictionaries name, so that a copy of the case needs them.

Any text in quotes counts that leads to a file. So this finds includes, tables and libraries alike.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from gala_mpi.plants.openfoam.case import MESH
from gala_mpi.plants.openfoam.foam_file import compressed, content_of, expand_name, locate
from gala_mpi.plants.sections import NUMBER

# The paths that a name may mean in a dictionary that lies in a folder.
Meanings = Callable[[str, Path], Iterable[Path]]

QUOTED = re.compile(rb'"([^"\x00-\x20\x7f]{1,1024})(?=")')
# These folders hold geometry and data, which may be large, or the names of results in the case of `uniform`.
DATA_FOLDERS = frozenset([MESH, "triSurface", "boundaryData", "uniform"])
VARIABLE = re.compile(r"\$(?:\{([^{}]*)\}|(\w+))")
# An entry whose value is one word or one text in quotes.
ASSIGNMENT = re.compile(rb'(?<![^\s;{}])(\w+)\s+"?([^\s";{}()\x00]+)"?\s*;')
LARGEST_DICTIONARY_BYTES = 2**20
# It stands for the value of a variable that only OpenFOAM knows. No file's name has it.
UNKNOWN = "\0"


def find_named_files(case: Path, files: Iterable[Path]) -> dict[Path, Path]:
    """Find what these `files` of a `case` name, directly or through one another. Raises OSError and ValueError.

    Files with absolute names are left out, since a copy finds them where they are.

    Returns:
        Each file's path, by its name relative to the case, which may begin with "..". They are sorted by name.
    """
    return _find_files(case, files, lambda name, folder: [locate(name, folder, case)])


def find_possible_files(case: Path, files: Sequence[Path]) -> dict[Path, Path]:
    """Find what `find_named_files` does, and the files that a name with a dictionary's variables may mean.

    A variable may have the value of any entry of its name. If there is none, it may be any part of a file's name.
    """
    values: dict[str, set[str]] = {}
    for file in [*files, *find_named_files(case, files).values()]:
        if file.stat().st_size <= LARGEST_DICTIONARY_BYTES:
            for key, value in ASSIGNMENT.findall(_text_of(file)):
                values.setdefault(key.decode(), set()).add(os.fsdecode(value))

    def meanings(name: str, folder: Path) -> Iterator[Path]:
        for completed in _completions(name, values):
            if not completed.startswith("/"):
                yield from _fitting_paths(locate(completed, folder, case), case)

    return _find_files(case, files, meanings)


def _fitting_paths(path: Path, case: Path) -> list[Path]:
    """Return what an `UNKNOWN` in a path may stand for. That is never a file's whole name, nor a time with results."""
    if UNKNOWN not in str(path):
        return [path]
    if not path.name.strip(UNKNOWN):
        return []
    pattern = glob.escape(str(path)).replace(UNKNOWN, "*")
    paths = map(Path, glob.glob(pattern))  # noqa: PTH207 - Path.glob takes no absolute pattern.
    return [one for one in paths if not re.match(f"(?:{NUMBER})/", str(relative_name(one, case)))]


def _completions(name: str, values: dict[str, set[str]]) -> Iterator[str]:
    """Yield a name with each value of each of its variables."""
    if (variable := VARIABLE.search(name)) is None:
        yield name
        return
    key = re.split(r"[/.:]", variable[1] or variable[2] or "")[-1]
    for value in values.get(key, [UNKNOWN]):
        known = value if value == UNKNOWN else VARIABLE.sub(UNKNOWN, expand_name(value))
        for rest in _completions(name[variable.end() :], values):
            yield name[: variable.start()] + known + rest


def _find_files(case: Path, files: Iterable[Path], meanings: Meanings) -> dict[Path, Path]:
    named: dict[Path, Path] = {}
    copied = {file for file in files if DATA_FOLDERS.isdisjoint(file.relative_to(case).parts)}
    waiting = list(copied)
    while waiting:
        file = waiting.pop()
        own_folder = relative_name(file, case).parts[0]
        for path in _files_named_in(file, case, meanings):
            name = relative_name(path, case)
            is_copied_along = name.parts[0] == own_folder and file in copied
            if name.parts[0] not in ("constant", "system") and not is_copied_along and name not in named:
                named[name] = path
                waiting.append(path)
    return dict(sorted(named.items()))


def relative_name(path: Path, case: Path) -> Path:
    """Return the name that leads from the `case` to `path`, without regard to links."""
    return Path(os.path.relpath(path, case))


def _text_of(file: Path) -> bytes:
    return content_of(file.with_suffix("") if file.suffix == ".gz" else file)


def _files_named_in(file: Path, case: Path, meanings: Meanings) -> Iterator[Path]:
    """An include starts at the folder of its file, and most other names at the case."""
    for text in set(QUOTED.findall(_text_of(file))):
        name = expand_name(os.fsdecode(text))
        if name.startswith("/"):
            continue
        for path in {*meanings(name, file.parent), *meanings(name, case)}:
            # Unlike Path.is_file, this takes a name that is too long for a missing file.
            if os.path.isfile(path):  # noqa: PTH113
                yield path
            elif path.name and os.path.isfile(compressed(path)):  # noqa: PTH113
                yield compressed(path)
