"""The file spaces.json of a run: what its policy assumes of the environment's spaces beyond their sizes. Local.

Only runs with observations of several parts, or with scaled continuous actions, have it.
"""

from __future__ import annotations

import json
from pathlib import Path

from gala_mpi.config.migration import check_format
from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file

SPACES_FILE = "spaces.json"
FORMAT = 1
LARGEST_BYTES = 2**24
KEYS = ("parts", "flattened", "action_bounds")


def read_spaces(run: Path) -> dict[str, list[str]] | None:
    """The stored layout (see `learning.layout`), or None if the run has none. Raises UsageError."""
    path = run / SPACES_FILE
    try:
        found = json.loads(read_file(path, LARGEST_BYTES))
        check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
        for key in KEYS:
            if not isinstance(found.get(key), list) or not all(isinstance(text, str) for text in found[key]):
                raise ValueError(f"{key} is not a list of strings")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise UsageError(f"{path} cannot be read: {first_line(error)}") from error
    return {key: found[key] for key in KEYS}


def write_spaces(run: Path, layout: dict[str, list[str]]) -> None:
    """Store the layout, unless it is empty. Raises OSError."""
    if any(layout.values()):
        write_file(run / SPACES_FILE, json.dumps({"format": FORMAT, **layout}, indent=1).encode())
