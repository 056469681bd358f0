"""The file spaces.json of a run: the environment's spaces, and what the policy assumes of their layout."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line
from gala_mpi.formats import JsonFile

SPACES_FILE = "spaces.json"


class _StoredSpaces(msgspec.Struct):
    """Format 1 holds only the layout, and exists only where that is not empty.

    Format 2 adds the `spaces` themselves, so that a policy loads without its environment.
    """

    parts: list[str]
    flattened: list[str]
    action_bounds: list[str]
    spaces: Any = None


_SPACES = JsonFile(SPACES_FILE, _StoredSpaces, format=2, largest_bytes=2**28)


def _read_spaces_file(run: Path) -> _StoredSpaces:
    try:
        return _SPACES.read(run) or _StoredSpaces([], [], [])
    except (OSError, ValueError) as error:
        raise UsageError(f"{run / SPACES_FILE} cannot be read: {first_line(error)}") from error


def read_spaces(run: Path) -> dict[str, list[str]] | None:
    """Read what the policy assumes of the layout of its spaces; None if it assumes nothing. Raises UsageError."""
    stored = _read_spaces_file(run)
    layout = {"parts": stored.parts, "flattened": stored.flattened, "action_bounds": stored.action_bounds}
    return layout if any(layout.values()) else None


def read_description(run: Path) -> Any:
    """Read the JSON values that describe the run's spaces, unchecked; None if it has none. Raises UsageError."""
    return _read_spaces_file(run).spaces


def write_spaces(run: Path, layout: dict[str, list[str]], description: dict[str, Any] | None = None) -> None:
    """Store the layout and the description of the spaces. Raises OSError."""
    _SPACES.write(run, _StoredSpaces(**layout, spaces=description))
