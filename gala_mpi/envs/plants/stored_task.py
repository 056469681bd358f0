"""What a run keeps of its task: a copy of the file for people, and hashes by which a change is noticed. Local.

Rank 0 writes both at each start. Nothing in either is ever run, or taken as a path.
"""

from __future__ import annotations

import json
from pathlib import Path

from gala_mpi.envs.plants.wiring import Task
from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format

DIGESTS_FILE = "task.json"
# Not task.toml: the user's own file may lie in the same folder.
COPY_FILE = "trained-task.toml"
FORMAT = 1
LARGEST_BYTES = 2**16


def store_task(run: Path, task: Task) -> None:
    """Write both files. Raises UsageError."""
    try:
        write_file(run / COPY_FILE, task.file.text.encode(errors="replace"))
        write_file(run / DIGESTS_FILE, json.dumps({"format": FORMAT, "digests": task.digests}, indent=1).encode())
    except OSError as error:
        raise UsageError(f"the task cannot be stored in {run}: {first_line(error)}") from error


def changed_parts(run: Path, task: Task) -> str:
    """Which parts of the task differ from the run's, in words. It is empty if none does, or the run has no task.

    Raises UsageError if the run's file is damaged.
    """
    path = run / DIGESTS_FILE
    try:
        stored = json.loads(read_file(path, LARGEST_BYTES))
        check_format(stored["format"], FORMAT)
        before = dict(stored["digests"])
    except FileNotFoundError:
        return ""
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        remedy = "without that file the run opens, but a changed plant is not noticed"
        raise UsageError(f"{path} cannot be read ({first_line(error)}); {remedy}") from error
    names = {
        "task": f"the settings in {task.file.path} (compare {run / COPY_FILE})",
        "plant": f"the plant {task.file.model.path.name}",
        "series": "the series",
    }
    return " and ".join(name for part, name in names.items() if before.get(part) != task.digests.get(part))
