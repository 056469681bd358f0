"""What a run keeps of its task: a copy of the file, and hashes by which a change is noticed. Local.

Rank 0 writes both at each start. Nothing in either is ever run, or taken as a path.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format
from gala_mpi.plants.wiring import Task
from gala_mpi.settings.conditions import NOMINAL

DIGESTS_FILE = "task.json"
# Not task.toml: the user's own file may lie in the same folder.
COPY_FILE = "trained-task.toml"
FORMAT = 1
LARGEST_BYTES = 2**20


def store_task(run: Path, task: Task, conditions: Mapping[str, Task]) -> None:
    """Write both files. `conditions` are those of training, by name. Raises UsageError."""
    by_name = {name: one.digests for name, one in conditions.items()}
    content = {"format": FORMAT, "digests": task.digests, "conditions": by_name}
    try:
        write_file(run / COPY_FILE, task.file.text.encode(errors="replace"))
        write_file(run / DIGESTS_FILE, json.dumps(content, indent=1).encode())
    except OSError as error:
        raise UsageError(f"the task cannot be stored in {run}: {first_line(error)}") from error


def changed_parts(run: Path, task: Task, conditions: Mapping[str, Task]) -> str:
    """Which parts of the task differ from the run's, in words. It is empty if none does, or the run has no task.

    Of the `conditions`, only those count that the run was trained in. Raises UsageError if the run's file is damaged.
    """
    if (stored := _read(run)) is None:
        return ""
    before, trained = stored
    names = {
        "task": f"the settings in {task.file.path} (compare {run / COPY_FILE})",
        "plant": f"the plant {task.file.model.path.name}",
        "series": "the series",
    }
    changed = [name for part, name in names.items() if before.get(part) != task.digests.get(part)]
    others = (name for name, one in conditions.items() if name in trained and trained[name] != one.digests)
    return " and ".join(changed or (f"the condition {name}" for name in others))


def stored_conditions(run: Path) -> dict[str, object]:
    """The digests of the run's conditions of training, by name; none if it has no task. Raises UsageError."""
    stored = _read(run)
    return stored[1] if stored else {}


def _read(run: Path) -> tuple[dict[str, object], dict[str, object]] | None:
    path = run / DIGESTS_FILE
    try:
        stored = json.loads(read_file(path, LARGEST_BYTES))
        check_format(stored["format"], FORMAT)
        return dict(stored["digests"]), dict(stored.get("conditions", {NOMINAL: stored["digests"]}))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        remedy = "without that file the run opens, but a changed plant is not noticed"
        raise UsageError(f"{path} cannot be read ({first_line(error)}); {remedy}") from error
