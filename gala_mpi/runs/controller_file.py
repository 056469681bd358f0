"""The file controller.json of a run: digests of the base controller that it last trained with. Local.

Rank 0 writes it at each start. Its names are only ever compared: nothing in it is imported or run.
"""

from __future__ import annotations

import json
from pathlib import Path

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format

CONTROLLER_FILE = "controller.json"
FORMAT = 1
LARGEST_BYTES = 2**24


def read_digests(run: Path) -> dict[str, str]:
    """The digests by the names of the controller's parts; none for a run without the file. Raises UsageError."""
    path = run / CONTROLLER_FILE
    try:
        found = json.loads(read_file(path, LARGEST_BYTES))
        check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
        if not isinstance(found.get("digests"), dict):
            raise ValueError("it has no digests")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError) as error:
        remedy = "without that file the run opens, but an edited controller is not noticed"
        raise UsageError(f"{path} cannot be read ({first_line(error)}); {remedy}") from error
    return dict(found["digests"])


def write_digests(run: Path, digests: dict[str, str]) -> None:
    """Store them. Raises UsageError."""
    path = run / CONTROLLER_FILE
    try:
        write_file(path, json.dumps({"format": FORMAT, "digests": digests}, indent=1).encode())
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {first_line(error)}") from error
