"""The file fall.json of a run: whether its last episodes were clearly worse than earlier ones."""

from __future__ import annotations

from pathlib import Path

import msgspec

from gala_mpi.formats import JsonFile

FALL_FILE = "fall.json"


class Ending(msgspec.Struct, frozen=True):
    """How the returns of a run ended. Rank 0 stores it when a start ends in order, for the choice of the run's policy.

    Attributes:
        update: The last update of rank 0. The file says nothing of a run that has trained on since.
        has_fallen: Whether noise cannot explain that the last returns are below earlier ones.
        last_return: The mean of the last returns.
    """

    update: int
    has_fallen: bool
    last_return: float


_FALL = JsonFile(FALL_FILE, Ending, format=1)


def write_ending(run: Path, run_id: str, ending: Ending) -> None:
    """Store the ending in place of an earlier one. Raises OSError."""
    _FALL.write(run, ending, run_id)


def read_ending(run: Path, run_id: str) -> Ending | None:
    """Read the ending of this run, if it has one. Raises OSError, and ValueError if the file is damaged or too new."""
    return _FALL.read(run, run_id)
