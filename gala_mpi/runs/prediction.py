"""The file prediction.json of a run: real steps, and what a learner's model had predicted of them."""

from __future__ import annotations

import math
from pathlib import Path

import msgspec

from gala_mpi.formats import JsonFile

PREDICTION_FILE = "prediction.json"
LONGEST_TEXT = 200


class Course(msgspec.Struct):
    """A signal's real and predicted values after each of some consecutive steps, in its own unit.

    `deviation` is its standard deviation over the fitted steps. Raises ValueError if a number is missing or not finite.
    """

    name: str
    unit: str
    real: tuple[float, ...]
    predicted: tuple[float, ...]
    deviation: float

    def __post_init__(self) -> None:
        self.name = self.name[:LONGEST_TEXT]
        self.unit = self.unit[:LONGEST_TEXT]
        is_finite = all(map(math.isfinite, (*self.real, *self.predicted, self.deviation)))
        if not self.real or len(self.real) != len(self.predicted) or not is_finite:
            raise ValueError("a signal lacks numbers, or has one that is not finite")


class StoredPrediction(msgspec.Struct, frozen=True):
    """A model's prediction of unseen steps. Rank 0 stores it with its checkpoints, and the report draws it.

    The model had been fitted to `fitted_steps` other steps, and its rollouts had `horizon` steps.
    """

    courses: tuple[Course, ...]
    fitted_steps: int
    horizon: int

    def __post_init__(self) -> None:
        if len({len(signal.real) for signal in self.courses}) != 1:
            raise ValueError("its signals differ in length")


_PREDICTION = JsonFile(PREDICTION_FILE, StoredPrediction, format=1)


def write_prediction(run: Path, run_id: str, prediction: StoredPrediction) -> None:
    """Store a prediction in place of the last one. Raises OSError."""
    _PREDICTION.write(run, prediction, run_id)


def read_prediction(run: Path, run_id: str) -> StoredPrediction | None:
    """Read the run's prediction, if it has one. Raises OSError, and ValueError if the file is damaged or too new."""
    return _PREDICTION.read(run, run_id)
