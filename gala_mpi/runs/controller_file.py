"""The file controller.json of a run: digests of the base controller that it last trained with."""

from __future__ import annotations

from pathlib import Path

import msgspec

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line
from gala_mpi.formats import JsonFile

CONTROLLER_FILE = "controller.json"


class _Digests(msgspec.Struct):
    digests: dict[str, str]


_CONTROLLER = JsonFile(CONTROLLER_FILE, _Digests, format=1, largest_bytes=2**24)


def read_digests(run: Path) -> dict[str, str]:
    """Read the base controller's digests by the names of its parts; none without the file. Raises UsageError."""
    try:
        stored = _CONTROLLER.read(run)
    except (OSError, ValueError) as error:
        hint = "without that file the run opens, but an edited controller is not noticed"
        raise UsageError(f"{run / CONTROLLER_FILE} cannot be read ({first_line(error)}); {hint}") from error
    return stored.digests if stored else {}


def write_digests(run: Path, digests: dict[str, str]) -> None:
    """Store the base controller's digests. Rank 0 does so at each start. Raises UsageError."""
    try:
        _CONTROLLER.write(run, _Digests(digests))
    except OSError as error:
        raise UsageError(f"{run / CONTROLLER_FILE} cannot be written: {first_line(error)}") from error
