"""The file warnings/eval.json of a run: what evaluations have warned of since it last trained."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from gala_mpi.formats import JsonFile
from gala_mpi.runs.late_warnings import FOLDER, MOST, without_surrogates

EVAL_WARNINGS_FILE = f"{FOLDER}/eval.json"


class _EvalWarnings(msgspec.Struct):
    checkpoints: str
    warnings: list[str]

    def __post_init__(self) -> None:
        self.warnings = without_surrogates(self.warnings[-MOST:])


_EVAL_WARNINGS = JsonFile(EVAL_WARNINGS_FILE, _EvalWarnings, format=1)


def read_eval_warnings(run: Path, checkpoints: str) -> list[str]:
    """Read the warnings of evaluations of this `checkpoints_mark`. Raises OSError, and ValueError for damage."""
    stored = _EVAL_WARNINGS.read(run)
    return stored.warnings if stored and stored.checkpoints == checkpoints else []


def add_eval_warnings(run: Path, checkpoints: str, texts: Sequence[str]) -> None:
    """Store the texts beside earlier ones of the same checkpoints, and replace a damaged file.

    Raises OSError, and NewerFormatError if a later version wrote the file.
    """
    stored = _EVAL_WARNINGS.read_if_intact(run)
    earlier = stored.warnings if stored and stored.checkpoints == checkpoints else []
    (run / FOLDER).mkdir(exist_ok=True)
    _EVAL_WARNINGS.write(run, _EvalWarnings(checkpoints, list(dict.fromkeys([*earlier, *texts]))))
