"""The file warnings/eval.json of a run: what evaluations have warned of since it last trained. It needs no torch."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import NewerFormatError, check_format
from gala_mpi.runs.late_warnings import FOLDER, LARGEST_BYTES, MOST

EVAL_WARNINGS_FILE = f"{FOLDER}/eval.json"
FORMAT = 1


def read_eval_warnings(run: Path, checkpoints: str) -> list[str]:
    """Return those of the run with this `checkpoints_mark`. Raises OSError, and ValueError for a damaged file."""
    try:
        content = json.loads(read_file(run / EVAL_WARNINGS_FILE, LARGEST_BYTES))
        check_format(content["format"], FORMAT)
        texts = content["warnings"] if content["checkpoints"] == checkpoints else []
        return [text.encode(errors="replace").decode() for text in texts[-MOST:]]
    except FileNotFoundError:
        return []
    except (LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError("it has no list of warnings") from error


def add_eval_warnings(run: Path, checkpoints: str, texts: Sequence[str]) -> None:
    """Store the texts beside earlier ones of the same checkpoints, and replace a damaged file.

    Raises OSError, and NewerFormatError if a later version wrote the file.
    """
    try:
        earlier = read_eval_warnings(run, checkpoints)
    except NewerFormatError:
        raise
    except ValueError:
        earlier = []
    warnings = list(dict.fromkeys([*earlier, *texts]))[-MOST:]
    (run / FOLDER).mkdir(exist_ok=True)
    content = {"format": FORMAT, "checkpoints": checkpoints, "warnings": warnings}
    write_file(run / EVAL_WARNINGS_FILE, json.dumps(content, indent=1).encode())
