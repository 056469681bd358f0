"""The README and docs/results show what the raw files hold."""

from dataclasses import replace

import pytest
from conftest import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    import publish
    from suite.results import Run
    from suite.tables.common import aggregate, raw_file
    from suite.tables.plants import plants_table
    from suite.tables.scores import score_tables
    from suite.tables.summaries import summary_table
    from suite.tables.times import speed_up
    from suite.tasks import TASKS

RUN = Run("default", 1, "gossip", 1.0, "gantry", 1, {}, "earlier", processor_s=2)


@pytest.mark.parametrize("page", publish.PAGES, ids=lambda page: page.stem)
def test_a_page_is_up_to_date(page):
    text = page.read_text("utf-8")
    assert publish.current(text) == text, "run python benchmarks/learning/publish.py"


def test_all_that_is_generated_is_on_a_page():
    found = {one["name"] for page in publish.PAGES for one in publish.MARKED.finditer(page.read_text("utf-8"))}
    assert found == publish.GENERATED.keys()


def test_tables_and_figures_are_replaced_and_the_text_is_kept(monkeypatch):
    monkeypatch.setattr(publish, "GENERATED", {"table": lambda: "| new |\n| --- |", "figure": lambda: "0.50"})
    page = "From <!-- generated: figure -->{}.\n\n<!-- generated: table -->\n\n{}\n\n| other |\n"
    expected = page.format("0.50", "| new |\n| --- |")
    assert publish.current(page.format("-0.10 to 0.20", "| old |\n| --- |\n| 1 |")) == expected
    with pytest.raises(ValueError, match="'tabel'"):
        publish.current("<!-- generated: tabel -->")


@pytest.mark.parametrize(
    ("given_up_s", "shown", "inverse"),
    [(10, "over 2.0", "under 0.5"), (25, "over 2.5", "under 0.4"), (40, "3.0", "0.3")],
)
def test_a_median_that_depends_on_a_run_that_was_given_up_is_a_lower_bound(given_up_s, shown, inverse):
    runs = [replace(RUN, measures={"seconds": one, "reached": one != given_up_s}) for one in (given_up_s, 20, 30)]
    quick = [replace(RUN, measures={"seconds": 10, "reached": True})]
    assert (speed_up(runs, quick), speed_up(quick, runs)) == (shown, inverse)


def test_the_times_of_the_readme_were_measured():
    assert all(run.steps < run.budget for run in raw_file("uneven-steps"))


def test_the_interval_is_over_seeds_and_not_over_tasks():
    assert aggregate([[-9, -9], [0.2, 0.2], [0.6, 0.6], [1, 1]]) == "0.40 (0.40 to 0.40)"
    assert aggregate([[0, 1]]) == "0.50 (0.00 to 1.00)"
    assert aggregate([[0], [1]]) == "0.50"


def test_tables_keep_held_out_tasks_apart_and_hide_no_failure_or_gap():
    solved = [replace(RUN, task=name, mean_return=TASKS[name].reference) for name in ("heater", "hopper")]
    tuning, held_out = score_tables([RUN, *solved, replace(solved[0], ranks=8)])
    assert "| gantry | failed | not run |" in tuning and "| **IQM** | 0.00 | incomplete |" in tuning
    assert "hopper" not in tuning and "| **IQM** | 1.00 |" in held_out


def test_the_plants_table_has_every_seed_and_names_other_budgets():
    run = replace(RUN, label="SAC", task="cstr", steps=2004, mean_return=-0.125)
    short = replace(run, task="cdr", steps=500, mean_return=-1234.5)
    table = plants_table([replace(run, seed=2, mean_return=None), run, short])
    assert table.endswith("| SAC |  |  | -0.125; diverged |  | -1,234 (at 500) |  |")


def test_a_summary_says_how_many_seeds_have_a_number():
    runs = [replace(RUN, seed=seed, mean_return=seed, measures={"steps_to_level": 10.0 * seed}) for seed in (1, 2)]
    table = summary_table([*runs, replace(RUN, seed=3, mean_return=6)])
    assert table.endswith("| gantry | default | 1 2 3 | 2 (1 to 6) | 15 (10 to 20), in 2 of 3 |")
