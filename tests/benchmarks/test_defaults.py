"""Three tasks of the suite are learned with no setting but the budget. Version 0.2.0 scores below 0.3 on each."""

import pytest
from suite_runs import read, suite

BOUNDS = {"gantry": 0.8, "design": 0.9, "pendulum": 0.8}


@pytest.mark.extended
@pytest.mark.job
def test_the_defaults_learn_an_integrator_a_design_and_a_swing_up(tmp_path):
    done = suite(tmp_path / "out", "--ranks", "1", "--seeds", "4", "--tasks", *BOUNDS)
    assert done.returncode == 0, done.stderr
    scores = {run.task: run.score for run in read(tmp_path / "out")}
    assert all(scores[task] > bound for task, bound in BOUNDS.items()), scores
