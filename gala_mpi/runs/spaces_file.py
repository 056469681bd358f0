"""The file spaces.json of a run: the environment's spaces, and what the policy assumes of their layout. Local.

Format 1 holds only the layout, and exists only where that is not empty. Format 2 adds the spaces themselves, so that a
policy loads without its environment.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format

SPACES_FILE = "spaces.json"
FORMAT = 2
LARGEST_BYTES = 2**28
KEYS = ("parts", "flattened", "action_bounds")


def _read(run: Path) -> dict[str, Any]:
    path = run / SPACES_FILE
    try:
        found = json.loads(read_file(path, LARGEST_BYTES))
        check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
        for key in KEYS:
            if not isinstance(found.get(key), list) or not all(isinstance(text, str) for text in found[key]):
                raise ValueError(f"{key} is not a list of strings")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError) as error:
        raise UsageError(f"{path} cannot be read: {first_line(error)}") from error
    return dict(found)


def read_spaces(run: Path) -> dict[str, list[str]] | None:
    """The stored layout (see `envs.layout`), or None if it is empty. Raises UsageError."""
    found = _read(run)
    return {key: found[key] for key in KEYS} if any(map(found.get, KEYS)) else None


def read_description(run: Path) -> Any:
    """The stored spaces (see `envs.space_json`), unchecked; None without any. Raises UsageError."""
    return _read(run).get("spaces")


def write_spaces(run: Path, layout: dict[str, list[str]], description: dict[str, Any] | None = None) -> None:
    """Store the layout and the description of the spaces. Raises OSError."""
    write_file(run / SPACES_FILE, json.dumps({"format": FORMAT, **layout, "spaces": description}, indent=1).encode())
