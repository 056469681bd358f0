"""The report says whether a learner's model can be trusted, by its latest tests."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from harness.stories import Story, make

from gala_analysis.report.figures import figures
from gala_analysis.report.findings import find
from gala_analysis.report.model import ERRORS, questions, trusts
from gala_analysis.report.page import page
from gala_analysis.runs import read_run
from gala_mpi.runs.json_files import PREDICTION_FILE, PredictedSignal, StoredPrediction, write_prediction

PREDICTION = StoredPrediction(
    (PredictedSignal("<T>", "K", (300.01, 300.02, 300.04), (300.01, 300.03, 300.05), 2.0),), 1500, 2
)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return find(read_run(make(tmp_path_factory.mktemp("run"), Story(ranks=1, rows=24, episodes=40))), "run")


@pytest.mark.extended
@pytest.mark.parametrize(("errors", "tone"), [((0.1, 0.2), "good"), ((0.1, 0.9), "look"), ((1.2, 0.9), "bad")])
def test_the_last_errors_give_the_verdict(plain, errors, tone):
    metrics = {
        ("scalars", name): pd.DataFrame({"agent_steps": np.arange(10), "value": [3.0] * 8 + [error] * 2})
        for name, error in zip(ERRORS, errors, strict=True)
    }
    found = replace(plain, metrics=metrics)
    verdict = trusts(found)
    assert verdict.tone == tone and f"sensors by {errors[0]:.0%}" in verdict.more
    assert verdict.head in page([found, plain])


def test_a_run_without_a_model_is_not_asked(plain):
    assert not questions([plain])
    assert trusts(plain).tone == "unknown"


def with_prediction(plain, tmp_path, **changes):
    run = shutil.copytree(plain.run.folder, tmp_path / "run")
    write_prediction(run, plain.run.run_id, PREDICTION)
    path = run / PREDICTION_FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    return find(read_run(run), "run")


def test_the_stored_prediction_is_drawn_with_its_name_and_unit(plain, tmp_path):
    found = with_prediction(plain, tmp_path)
    figure = figures([plain, found])["prediction-1-0"]
    real, predicted = figure["series"]
    assert (figure["y"], real["y"], predicted["y"][2]) == ("<T> (K)", [300.01, 300.02, 300.04], 300.05)
    assert predicted["seams"] == [2] and figure["domain"] == [298.93, 301.13]
    text = page([plain, found])
    assert 'data-spec="prediction-1-0"' in text and "1,500 earlier steps" in text and "<T>" not in text


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"format": 2}, "newer gala-mpi"),
        ({"horizon": None}, "horizon must be"),
        ({"courses": [{"name": "a", "unit": "", "real": [1], "predicted": [np.nan], "deviation": 1}]}, "lacks numbers"),
        ({"run_id": "another"}, ""),
    ],
)
def test_a_damaged_or_foreign_prediction_is_not_drawn(plain, tmp_path, changes, words):
    found = with_prediction(plain, tmp_path, **changes)
    assert found.prediction is None and words in found.prediction_error
