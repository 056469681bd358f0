"""Writing exported files: into a folder that is made if need be, and never over a file of another origin.

Every export carries MARK near its start, or, as the comment of a ZIP archive, at its end.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from gala_mpi.errors import ConfigError, check_writable, reaching
from gala_mpi.files import write_file

MARK = "Written by gala-mpi export."
# At the start, the mark lies within this many bytes. Further inside, it is part of something that the file holds.
MARGIN_BYTES = 100


def source_paths(out: Path) -> tuple[Path, Path, Path]:
    """Return the paths of the C source, its header and its Fortran module."""
    return out, out.with_suffix(".h"), out.with_name(f"{out.stem}_module.f90")


def check_destinations(paths: Iterable[Path]) -> None:
    """Raise ConfigError unless each path is free, or holds an earlier export, in a folder that can be written."""
    for path in paths:
        with reaching("out", str(path)):
            if os.path.lexists(path) and not _is_export(path):
                reason = f"{path} is not marked as an earlier export; move it, or choose another name"
                raise ConfigError.because("out", reason)
            first_missing = next(one for one in (path, *path.parents) if os.path.lexists(one.parent))
        check_writable("out", first_missing)


def write_exports(files: Mapping[Path, bytes]) -> None:
    """Write files that carry MARK. Raises ConfigError, and writes none, if one would replace another's file."""
    check_destinations(files)
    for path, content in files.items():
        with reaching("out", str(path)):
            path.parent.mkdir(parents=True, exist_ok=True)
            write_file(path, content)


def _is_export(path: Path) -> bool:
    if not path.is_file():
        return False
    mark = MARK.encode()
    with path.open("rb") as file:
        start = file.read(MARGIN_BYTES)
        file.seek(max(path.stat().st_size - len(mark), 0))
        return mark in start or file.read() == mark
