"""The suite's scores mean what they say, and its command trains all sides once."""

import pkgutil
from dataclasses import replace
from importlib.util import find_spec

import pytest
from conftest import ROOT
from suite_runs import suite

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from suite.raw_files import append
    from suite.results import PEER, Run, aggregate, read, tables
    from suite.tasks import TASKS, baseline, evaluate

RUN = Run("default", 1, "gossip", 1.0, "gantry", 1, {}, "earlier", processor_s=2)


@pytest.mark.extended
@pytest.mark.parametrize("name", [name for name, task in TASKS.items() if ":" in task.env])
def test_no_control_scores_0_and_the_controller_1(name, tmp_path):
    task = TASKS[name]
    control = pkgutil.resolve_name(task.env).control
    found = baseline(task, tmp_path), evaluate(task, tmp_path, lambda seen: map(control, seen))
    assert [*map(task.score, found)] == pytest.approx([0, 1], abs=0.002)


def test_the_interval_is_over_seeds_and_not_over_tasks():
    assert aggregate([[-9, -9], [0.2, 0.2], [0.6, 0.6], [1, 1]]) == "0.40 (0.40 to 0.40)"
    assert aggregate([[0, 1]]) == "0.50 (0.00 to 1.00)"
    assert aggregate([[0], [1]]) == "0.50"


def test_tables_keep_held_out_tasks_apart_and_hide_no_failure_or_gap():
    solved = [replace(RUN, task=name, mean_return=TASKS[name].reference) for name in ("heater", "hopper")]
    tuning, held_out = tables([RUN, *solved, replace(solved[0], ranks=8)])
    assert "| gantry | failed | not run |" in tuning and "| **IQM** | 0.00 | incomplete |" in tuning
    assert "hopper" not in tuning and "| **IQM** | 1.00 |" in held_out


@pytest.mark.extended
@pytest.mark.parametrize(("words", "named"), [("--ranks 1", "--label"), ('--settings {"seed":1}', "--settings")])
def test_results_of_other_settings_are_not_mixed(words, named, tmp_path):
    append(tmp_path / "out", RUN)
    done = suite(tmp_path / "out", *words.split())
    assert done.returncode == 2 and named in done.stderr and read(tmp_path / "out") == [RUN]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("--peer sbx-droq", "--algorithm"),
        pytest.param(
            "--peer sbx-droq --algorithm sac",
            "PYTHONPATH",
            marks=pytest.mark.skipif(bool(find_spec("sbx")), reason="SBX is installed"),
        ),
        ("--label sbx-droq", "--peer"),
    ],
)
def test_droq_is_refused_before_any_run_where_it_cannot_train(words, named, tmp_path):
    done = suite(tmp_path / "out", *words.split())
    assert done.returncode == 2 and named in done.stderr and not (tmp_path / "out").exists()


@pytest.mark.extended
@pytest.mark.job
def test_the_command_makes_only_the_missing_runs(tmp_path):
    out, common = tmp_path / "out", ("--tasks", "heater", "--seeds", "1", "--budget-factor", "0.03", "--peer")
    for more in ((), ("--ranks", "2", "--exchange", "gossip", "allreduce")):
        done = suite(out, *common, *more)
        assert done.returncode == 0, done.stderr
    runs = read(out)
    assert [run.exchange for run in runs] == ["none", "gossip", "allreduce"] and PEER in done.stdout
    assert all(run.steps >= 900 and run.processor_s > 0 and run.mean_return < 0 for run in runs)
