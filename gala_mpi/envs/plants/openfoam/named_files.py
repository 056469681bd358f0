"""The files outside `constant` and `system` that a case's dictionaries name, so that a copy of the case needs them.

Any text in quotes counts that leads to a file. So this finds includes, tables and libraries alike.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from gala_mpi.envs.plants.openfoam.case import MESH
from gala_mpi.envs.plants.openfoam.foam_file import compressed, content_of, expand_name, locate

QUOTED = re.compile(rb'"([^"\x00-\x20\x7f]{1,1024})(?=")')
# These folders hold geometry and data, which may be large, or the names of results in the case of `uniform`.
DATA_FOLDERS = frozenset([MESH, "triSurface", "boundaryData", "uniform"])


def find_named_files(case: Path, files: Iterable[Path]) -> dict[Path, Path]:
    """Find what these `files` of a `case` name, directly or through one another. Raises OSError and ValueError.

    Files with absolute names are left out, since a copy finds them where they are.

    Returns:
        Each file's path, by its name relative to the case, which may begin with "..". They are sorted by name.
    """
    named: dict[Path, Path] = {}
    copied = {file for file in files if DATA_FOLDERS.isdisjoint(file.relative_to(case).parts)}
    waiting = list(copied)
    while waiting:
        file = waiting.pop()
        own_folder = relative_name(file, case).parts[0]
        for path in _files_named_in(file, case):
            name = relative_name(path, case)
            is_copied_along = name.parts[0] == own_folder and file in copied
            if name.parts[0] not in ("constant", "system") and not is_copied_along and name not in named:
                named[name] = path
                waiting.append(path)
    return dict(sorted(named.items()))


def relative_name(path: Path, case: Path) -> Path:
    """Return the name that leads from the `case` to `path`, without regard to links."""
    return Path(os.path.relpath(path, case))


def _files_named_in(file: Path, case: Path) -> Iterator[Path]:
    """An include starts at the folder of its file, and most other names at the case."""
    for text in set(QUOTED.findall(content_of(file.with_suffix("") if file.suffix == ".gz" else file))):
        name = expand_name(os.fsdecode(text))
        if name.startswith("/"):
            continue
        for path in {locate(name, file.parent, case), locate(name, case, case)}:
            # Unlike Path.is_file, this takes a name that is too long for a missing file.
            if os.path.isfile(path):  # noqa: PTH113
                yield path
            elif path.name and os.path.isfile(compressed(path)):  # noqa: PTH113
                yield compressed(path)
