"""The report says whether a learner's model can be trusted, by its latest tests."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from harness.stories import Story, make

from gala_analysis.report.findings import find
from gala_analysis.report.model import ERRORS, questions, trusts
from gala_analysis.report.page import page
from gala_analysis.runs import read_run


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return find(read_run(make(tmp_path_factory.mktemp("run"), Story(ranks=1, rows=24, episodes=40))), "run")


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
