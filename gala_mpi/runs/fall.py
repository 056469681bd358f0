"""The file fall.json of a run: whether its last episodes were clearly worse than earlier ones.

Rank 0 writes it when a start of the run ends in order. `inference.choice` reads it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import check_format

FALL_FILE = "fall.json"
FORMAT = 1
LARGEST_BYTES = 2**12


@dataclass(frozen=True)
class Ending:
    """How the returns of a run ended.

    Attributes:
        update: The last update of rank 0. The file says nothing of a run that has trained on since.
        has_fallen: Whether noise cannot explain that the last returns are below earlier ones.
        last_return: The mean of the last returns.
    """

    update: int
    has_fallen: bool
    last_return: float


def write_ending(run: Path, run_id: str, ending: Ending) -> None:
    """Store the ending in place of an earlier one. Raises OSError."""
    write_file(run / FALL_FILE, json.dumps({"format": FORMAT, "run_id": run_id, **asdict(ending)}).encode())


def read_ending(run: Path, run_id: str) -> Ending | None:
    """Read the ending of this run, if it has one. Raises OSError, and ValueError if the file is damaged or too new."""
    try:
        content = json.loads(read_file(run / FALL_FILE, LARGEST_BYTES))
        check_format(content["format"], FORMAT)
        ending = Ending(int(content["update"]), bool(content["has_fallen"]), float(content["last_return"]))
        return ending if content["run_id"] == run_id else None
    except FileNotFoundError:
        return None
    except (LookupError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it is damaged") from error
