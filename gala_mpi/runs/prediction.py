"""The file prediction.json of a run: real steps, and what a learner's model had predicted of them. Local.

Rank 0 writes it with its checkpoints, and the report reads it. Its names are only ever shown.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import check_format

PREDICTION_FILE = "prediction.json"
FORMAT = 1
LARGEST_BYTES = 2**20
LONGEST_TEXT = 200


@dataclass(frozen=True)
class Course:
    """A signal after each of some consecutive steps, in its own unit. The `deviation` is that of the fitted steps."""

    name: str
    unit: str
    real: tuple[float, ...]
    predicted: tuple[float, ...]
    deviation: float


@dataclass(frozen=True)
class StoredPrediction:
    """The model had been fitted to `fitted_steps` other steps, and its rollouts had `horizon` steps."""

    courses: tuple[Course, ...]
    fitted_steps: int
    horizon: int


def write_prediction(run: Path, run_id: str, prediction: StoredPrediction) -> None:
    """Store it in place of the last one. Raises OSError, and ValueError if a number is not finite."""
    content = {"format": FORMAT, "run_id": run_id, **asdict(prediction)}
    for course in content["courses"]:
        course.update(name=course["name"][:LONGEST_TEXT], unit=course["unit"][:LONGEST_TEXT])
    write_file(run / PREDICTION_FILE, json.dumps(content, allow_nan=False).encode())


def read_prediction(run: Path, run_id: str) -> StoredPrediction | None:
    """That of this run, if it has one. Raises OSError, and ValueError if the file is damaged or too new."""
    try:
        found = json.loads(read_file(run / PREDICTION_FILE, LARGEST_BYTES))
        check_format(found["format"], FORMAT)
        if found["run_id"] != run_id:
            return None
        courses = tuple(map(_course, found["courses"]))
        if len({len(course.real) for course in courses}) != 1:
            raise ValueError("its signals differ in length")
        return StoredPrediction(courses, int(found["fitted_steps"]), int(found["horizon"]))
    except FileNotFoundError:
        return None
    except (LookupError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it is no prediction") from error


def _course(given: Any) -> Course:
    real = tuple(map(float, given["real"]))
    predicted = tuple(map(float, given["predicted"]))
    deviation = float(given["deviation"])
    if not real or len(real) != len(predicted) or not all(map(math.isfinite, (*real, *predicted, deviation))):
        raise ValueError("a signal lacks numbers")
    return Course(str(given["name"]), str(given["unit"]), real, predicted, deviation)
