"""The runner's scores mean what they say, its lists are read right, and its queue makes each run once."""

import re
import signal
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec

import h5py
import numpy as np
import pandas as pd
import pytest
from conftest import ROOT, wait_while_running
from filelock import FileLock
from harness.launch import clean_environment

from gala_mpi.cli.main import parse_options

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from suite.__main__ import main
    from suite.grids import list_names, read_list
    from suite.jobs import with_version, work_folder
    from suite.judges import judge_untrained
    from suite.measures import with_episodes
    from suite.peers import STABLE_BASELINES
    from suite.results import CONTROLLER, NO_CONTROL, OURS, RESULTS, Procedure, Run, append, read
    from suite.tasks import PLANTS, TASKS

RUN = Run("default", 1, "gossip", 1.0, "gantry", 1, {}, "earlier", processor_s=2)
COMMAND = [sys.executable, ROOT / "benchmarks/learning/suite"]


def run_suite(out, *words):
    command = [*COMMAND, *words, "--out", out]
    return subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=900)


def write_list(folder, text):
    (folder / "list.toml").write_text(text)
    return str(folder / "list.toml")


@pytest.fixture
def in_process(monkeypatch, capsys, tmp_path):
    """Runs a command that launches nothing, with the results in tmp_path/out."""

    def run(*words):
        monkeypatch.setattr("sys.argv", ["suite", *words, "--out", str(tmp_path / "out")])
        return main(), "".join(capsys.readouterr())

    return run


@pytest.mark.extended
@pytest.mark.parametrize("name", [name for name, task in TASKS.items() if task.controller])
def test_no_control_scores_0_and_the_controller_1(name, tmp_path):
    runs = [judge_untrained(replace(RUN, task=name, method=method), tmp_path) for method in (NO_CONTROL, CONTROLLER)]
    assert [run.score for run in runs] == pytest.approx([0, 1], abs=0.002)


def test_the_scores_of_the_plants_rest_on_the_stored_returns():
    scores = {(run.method, run.task): run.score for run in read(RESULTS / "plants.jsonl")}
    assert all([scores[NO_CONTROL, name], scores[CONTROLLER, name]] == [0, 1] for name in PLANTS)


def test_a_grid_has_all_combinations_but_not_of_keys_that_go_together(tmp_path):
    text = """
        common = { task = "CartPole-v1", hidden = [[8, 8]], gamma = 0.9, total_steps = 5 }
        [[grid]]
        seed = [1, 2]
        gamma = [0.5, 0.6]
        size = [{ ranks = 2, total_steps = 10 }, { ranks = 4, total_steps = 20 }]
        [[grid]]
        method = "sb3-a2c"
        ranks = [2, 4]
    """
    *ours, peer = read_list(write_list(tmp_path, text))
    expected = [(seed, gamma, ranks, 5 * ranks) for seed in (1, 2) for gamma in (0.5, 0.6) for ranks in (2, 4)]
    assert [(run.seed, run.get("gamma"), run.ranks, run.budget) for run in ours] == expected
    assert ours[0].label == "gamma=0.5 total_steps=10" and ours[0].settings["hidden"] == [8, 8]
    assert len({run.key for run in ours}) == 8
    assert (peer.label, peer.ranks, peer.settings) == ("sb3-a2c", 1, {"total_steps": 5})


@pytest.mark.parametrize(
    ("grid", "named"),
    [
        ('task = "heatr"', "no task 'heatr'"),
        ('task = "CartPole-v1"', "set total_steps"),
        ('task = "heater", ranks = 0', "ranks"),
        ('task = "heater", method = "x"', "no method 'x'"),
        ('task = "heater", out = "x"', "the runner sets out"),
        ('task = "heater", label = "a", gamma = [0.5, 0.6]', "its own label"),
        ('task = "heater", method = "mbpo", gamma = 0.5', "takes no gamma"),
        ('task = "heater", method = "sb3-a2c"', "cannot run on heater"),
        ('task = "vessel", points = 3', "leave out points"),
    ],
)
def test_a_wrong_list_is_refused_before_any_run(grid, named, in_process, tmp_path):
    code, said = in_process(write_list(tmp_path, f"grid = [{{ {grid} }}]"))
    assert code == 2 and named in said and said.count("\n") == 1 and not (tmp_path / "out").exists()


@pytest.mark.parametrize("name", list_names())
def test_a_list_has_exactly_the_published_runs(name):
    stored = [replace(run, version="") for run in read(RESULTS / f"{name}.jsonl")]
    assert sorted(run.key for run in stored) == sorted(run.key for run in read_list(name))


def test_the_lists_name_settings_that_exist():
    settings = {}
    for run in (run for name in list_names() for run in read_list(name) if run.method == OURS):
        settings |= run.settings
    flags = [f"--{name}" if value is True else f"--{name}={value}" for name, value in settings.items()]
    assert parse_options("train", [flag.replace("_", "-") for flag in flags])


def test_only_missing_runs_are_planned(in_process, tmp_path):
    first = with_version(read_list("history")[0])
    append(tmp_path / "out", replace(first, mean_return=-1234.5))
    code, said = in_process("history", "--dry-run", "--where", "seed=1", "seed=2", "task=blindpendulum")
    assert code == 0 and "3 of 4 runs are missing" in said and str(first) not in said and "| 1 | -1,234 |" in said
    assert in_process("history", "--where", "seed=4")[0] == 2


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("--ranks 1", "--label"),
        ('--settings {"seed":1}', "--settings"),
        ("--peer sbx-droq", "--algorithm"),
        pytest.param(
            "--peer sbx-droq --algorithm sac",
            "PYTHONPATH",
            marks=pytest.mark.skipif(bool(find_spec("sbx")), reason="SBX is installed"),
        ),
        ("--label sbx-droq", "--peer"),
    ],
)
def test_results_of_other_settings_or_programs_are_not_mixed(words, named, in_process, tmp_path):
    append(tmp_path / "out", RUN)
    code, said = in_process(*words.split())
    assert code == 2 and named in said and read(tmp_path / "out") == [RUN]


def test_a_level_is_reached_by_a_hundred_episodes_and_not_by_the_first():
    episodes = pd.DataFrame({"time_s": np.arange(300.0), "agent_steps": 10 * np.arange(300)})
    episodes["episode_return"] = [20] + [0] * 149 + [10] * 150
    run = replace(RUN, settings={"total_steps": 3000}, procedure=Procedure(level=5))
    assert with_episodes(run, episodes, {}).measures == {"steps_to_level": 1990, "seconds_to_level": 199}
    assert with_episodes(replace(run, procedure=Procedure(level=11)), episodes, {}).measures == {}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.job
def test_the_defaults_learn_an_integrator_a_design_and_a_swing_up(tmp_path):
    """Version 0.2.0 scores below 0.3 on each."""
    bounds = {"gantry": 0.8, "design": 0.9, "pendulum": 0.8}
    done = run_suite(tmp_path / "out", "--ranks", "1", "--seeds", "4", "--tasks", *bounds)
    assert done.returncode == 0, done.stderr
    scores = {run.task: run.score for run in read(tmp_path / "out")}
    assert all(scores[task] > bound for task, bound in bounds.items()), scores


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.job
def test_the_command_makes_only_the_missing_runs(tmp_path):
    out = tmp_path / "out"
    common = ("--tasks", "heater", "--seeds", "1", "--budget-factor", "0.03", "--peer")
    for more in ((), ("--ranks", "2", "--exchange", "gossip", "allreduce")):
        done = run_suite(out, *common, *more)
        assert done.returncode == 0, done.stderr
    runs = read(out)
    assert [run.exchange for run in runs] == ["none", "gossip", "allreduce"] and STABLE_BASELINES in done.stdout
    assert all(run.steps >= 900 and run.processor_s > 0 and run.mean_return < 0 for run in runs)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.job
def test_each_procedure_gives_its_result_and_the_queue_passes_a_failed_and_a_claimed_run(tmp_path):
    text = """
        common = { task = "setpoint", total_steps = 256, simulators = 1, batch_steps = 32 }
        [[grid]]
        how = [
            { label = "failing", gamma = 7 },
            { label = "claimed" },
            { label = "curve", points = 3 },
            { label = "goal", goal = -9, first_evaluation = 40, step_s = 0.0001 },
            { label = "warm", first = { total_steps = 128 } },
            { label = "chain", preempt_steps = 100 },
            { label = "compared", task = "comparedheater" },
            { label = "auto", algorithm = "auto", task = "frozenlake" },
        ]
    """
    path = write_list(tmp_path, text)
    out = tmp_path / "out"
    with FileLock(work_folder(out) / f"{with_version(read_list(path)[1]).key}.lock"):
        done = run_suite(out, path, "--figure", tmp_path / "curves.svg")
    failed = re.findall("(?m)^(.*): failed with", done.stderr)
    assert (done.returncode, failed) == (2, ["failing: setpoint, seed 1"]), done.stderr
    curve, goal, warm, chain, compared, auto = read(out)
    assert [steps for steps, _ in curve.curve] == [64, 128, 256] and curve.curve[-1][1] == curve.mean_return
    assert goal.get("reached") and goal.steps == 64 and goal.get("seconds") >= 0
    assert warm.steps >= 256 and warm.mean_return < 0
    assert chain.get("starts") == 3 and chain.steps >= 256
    assert compared.get("baseline zero")["travel"] == 0 < compared.get("travel")
    assert auto.get("choice") == "ppo" and (tmp_path / "curves.svg").exists()


@pytest.mark.not_in_ci
@pytest.mark.job
def test_the_steps_of_a_game_can_be_slowed(tmp_path):
    text = 'grid = [{ task = "MinAtar/Breakout-v1", total_steps = 100, simulators = 2, step_s = 0.02 }]'
    done = run_suite(tmp_path / "out", write_list(tmp_path, text))
    assert done.returncode == 0, done.stderr
    (run,) = read(tmp_path / "out")
    # The steps sleep for 2 s together, and a busy machine only adds to that.
    assert run.steps == 100 and run.get("seconds") > 1


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.job
def test_a_game_that_was_stopped_resumes_and_gets_one_result(tmp_path):
    text = """
        common = { task = "CartPole-v1", preset = "cartpole", ranks = 2, total_steps = 30_000, level = 10 }
        grid = [{ sketch_every_s = 0.05, sketch_gradients = true }]
    """
    path = write_list(tmp_path, text)
    out = tmp_path / "out"
    folder = work_folder(out) / with_version(read_list(path)[0]).key
    with subprocess.Popen([*COMMAND, path, "--out", out], env=clean_environment(), start_new_session=True) as first:
        wait_while_running(first, (folder / "run.json").exists, "the run's start")
        first.send_signal(signal.SIGINT)
        assert first.wait(300) == 75 and not read(out)
    done = run_suite(out, path)
    assert done.returncode == 0 and "steps_to_level" in done.stdout, done.stderr
    (run,) = read(out)
    assert run.get("starts") == 2 and run.steps >= 30_000 and len(run.curve) == 20
    episodes = []
    for file in folder.rglob("rank-*.h5"):
        with h5py.File(file) as tables:
            episodes += zip(tables["episodes"]["time_s"], tables["episodes"]["episode_return"], strict=True)
    assert run.mean_return == pytest.approx(np.mean([one for _, one in sorted(episodes)[-100:]]), rel=0.02)
    # Two ranks in a ring have their mean after one mix.
    assert run.get("radius") > 0 and run.get("gap") == 1
    assert 0 < run.get("steps_to_level") < 30_000 and -1 <= run.get("correlation") < 1
    assert 0 < run.get("correlation_error") < 1
