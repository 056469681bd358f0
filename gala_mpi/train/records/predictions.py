"""Keeps the latest prediction of a learner's model in the run's folder, for the report."""

from __future__ import annotations

import logging

from gala_mpi.files import first_line
from gala_mpi.learning.algorithms.base import Prediction
from gala_mpi.runs.prediction import PREDICTION_FILE, Course, StoredPrediction, write_prediction
from gala_mpi.runs.run_folder import RunInfo

log = logging.getLogger(__name__)


def keep_prediction(info: RunInfo, prediction: Prediction) -> None:
    """Store the latest prediction of the learner's model for the report, in place of the last. A failure is a
    warning.
    """
    values = prediction.real.T.tolist(), prediction.predicted.T.tolist(), prediction.deviations.tolist()
    try:
        courses = tuple(
            Course(signal.name, signal.unit, tuple(real), tuple(predicted), deviation)
            for signal, real, predicted, deviation in zip(prediction.signals, *values, strict=True)
        )
        write_prediction(
            info.folder, info.run_id, StoredPrediction(courses, prediction.fitted_steps, prediction.horizon)
        )
    except (OSError, ValueError) as error:
        path = info.folder / PREDICTION_FILE
        log.warning("%s cannot be written (%s), so the report lacks the latest prediction", path, first_line(error))
