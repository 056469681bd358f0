"""The benchmark of real plants hides no run, and resumes.

Nothing here needs the packages of the plants or of the peers.
"""

import argparse
import runpy
from dataclasses import replace

import pytest
from conftest import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from real_plants import curves
    from real_plants.catalogue import PLANTS
    from real_plants.records import CONTROLLER, NO_CONTROL, Run, read
    from suite.raw_files import append

    missing = runpy.run_path(str(ROOT / "benchmarks/learning/real_plants/__main__.py"))["missing"]

RUN = Run("sac", "cstr", ranks=2, budget=2000, seed=1, curve=[(1000, -0.3), (2004, -0.125)])


def test_the_table_has_every_seed_and_names_other_budgets_and_ranks():
    diverged = replace(RUN, seed=2, curve=[(2000, None)])
    short = replace(RUN, plant="cdr", budget=500, curve=[(500, -1234.5)])
    header, *rows = curves.table([replace(RUN, ranks=8), diverged, RUN, short])
    on_2, on_8 = (dict(zip(header, row, strict=True)) for row in rows)
    assert on_2["Cstr, 2,000"] == "-0.125; diverged"
    assert on_2["Cdr, 5,000"] == "-1,234 (at 500)"
    assert on_2["Motor, 10,000"] == ""
    assert [on_2[header[0]], on_8[header[0]]] == ["SAC", "SAC on 8"]


def test_only_missing_runs_are_planned_and_other_settings_are_not_mixed(tmp_path):
    out = tmp_path / "out"
    given = {"players": [NO_CONTROL, "sac"], "plants": ["cstr"], "seeds": [1, 2], "ranks": 2, "budget_factor": 1}
    args = argparse.Namespace(out=out, settings={}, **given)
    no_control, first, second = missing(args)
    append(out, replace(first, curve=RUN.curve))
    assert missing(args) == [no_control, second]
    args.settings = {"gamma": 0.9}
    with pytest.raises(ValueError, match="--out"):
        missing(args)


def test_the_scores_of_the_plants_rest_on_the_stored_returns():
    runs = read(ROOT / "benchmarks" / "results" / "plants.jsonl")
    stored = {(run.player, run.plant): run.curve[-1][1] for run in runs}
    for name, plant in PLANTS.items():
        assert [plant.task.score(stored[player, name]) for player in (NO_CONTROL, CONTROLLER)] == [0, 1]
