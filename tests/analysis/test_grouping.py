"""Which runs form a group, and which share a task."""

import pandas as pd
import pytest
from made_runs import CONFIG, episode, write_rank
from metric_rows import steady
from warm import analyse

from gala_analysis import efficiency
from gala_analysis.command_line import options, read_runs
from gala_analysis.compare import measures, scores
from gala_analysis.efficiency import costs
from gala_analysis.runs import RunError, read_run
from gala_mpi.runs.stored_settings import environment_key


def make(folder, algorithm, value, **environment):
    run = folder / str(value)
    config = CONFIG | {"learner": {"algorithm": algorithm}, "environment": environment}
    recorder = write_rank(run, 0, size=1, config=config, env_id=environment.get("env", "solver"))
    episode(recorder, 1.0, 100, value)
    recorder.close()
    return str(run)


def compared(runs, by="algorithm"):
    return scores(read_runs(options("compare", "").parse_args([*runs, "--by", by])), "steps", 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    "other", [{"env_command": "./flow 100"}, {"env_kwargs": ["g=5"]}, {"wrapper": ["a:b"]}, {"max_episode_steps": 9}]
)
def test_each_variant_of_an_environment_is_a_task(other, tmp_path, capsys):
    runs = [
        make(tmp_path, algorithm, value * unit, **settings)
        for unit, settings in ((1, {}), (100, other))
        for algorithm, value in (("sac", 3), ("sac", 2), ("ppo", 1))
    ]
    table = compared(runs)
    assert table["score"].tolist() == [1, 0.5, 1, 0.5, 0, 0] and measures(table)[2]["probability"].tolist() == [1]
    assert not capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("command", ["compare", "learning-curves", "report"])
def test_groups_on_different_solvers_get_a_warning(command, tmp_path):
    runs = make(tmp_path, "sac", 2, env_command="./a"), make(tmp_path, "ppo", 100, env_command="./b")
    done = analyse(command, *runs, "--by", "algorithm")
    assert done.returncode == 0 and "--env-command ./a" in done.stderr and "--env-command ./b" in done.stderr


@pytest.mark.parametrize(
    ("one", "other", "by"),
    [
        ({"env_command": "./a"}, {"env_command": "./b"}, "env-command"),
        ({"env_kwargs": ["a=1", "b=2"]}, {"env_kwargs": ["b=2", "a=1"]}, "algorithm"),
        ({}, {"env_command": None, "wrapper": [], "simulators": 4}, "algorithm"),
    ],
)
def test_some_differences_make_no_other_task(one, other, by, tmp_path, capsys):
    table = compared([make(tmp_path, "sac", 2, **one), make(tmp_path, "ppo", 1, **other)], by)
    assert table["score"].tolist() == [2, 1] and not capsys.readouterr().err


@pytest.mark.parametrize(("presets", "group"), [(["ppo", None], "ppo"), (["ppo", "hopper", None], "hopper")])
def test_a_resumed_run_keeps_its_preset(presets, group, tmp_path):
    for segment, preset in enumerate(presets):
        write_rank(tmp_path, 0, size=1, segment=segment, config={"run": {"preset": preset}}).close()
    assert read_run(tmp_path).setting("preset") == group


def test_seeds_in_the_command_are_no_tasks(tmp_path, capsys):
    runs = [
        make(tmp_path, algorithm, value + seed, env_command=f"./flow {seed}")
        for algorithm, value in (("sac", 10), ("ppo", 20))
        for seed in (1, 2)
    ]
    assert compared(runs)["score"].tolist() == [11, 12, 21, 22] and "--env-command" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("command", ["learning-curves", "efficiency"])
def test_a_group_of_two_environments_gets_a_warning(command, tmp_path):
    runs = make(tmp_path, "ppo", 2, env="One-v0"), make(tmp_path, "ppo", 100, env="Other-v0")
    done = analyse(command, *runs, "--by", "algorithm")
    assert done.returncode == 0 and "One-v0" in done.stderr and "Other-v0" in done.stderr


def test_efficiency_is_relative_to_all_the_smallest_runs(tmp_path):
    for name, update_s in ("fast", 0.1), ("slow", 0.4):
        steady(tmp_path / name, 0, 1, update_s, 0.05)
    runs = read_runs(options("efficiency", "").parse_args([str(tmp_path / "fast"), str(tmp_path / "slow")]))
    assert costs(runs)["efficiency"].tolist() == pytest.approx([1.6, 0.4])
    assert costs(runs[::-1])["efficiency"].tolist() == pytest.approx([0.4, 1.6])


def test_a_lone_run_has_no_efficiency(tmp_path, capsys):
    steady(tmp_path, 0, 1, 0.1, 0.05)
    efficiency.main([str(tmp_path)])
    printed = capsys.readouterr().out
    assert "frames/s" in printed and "%" not in printed
    assert pd.read_csv(tmp_path / "efficiency.csv")["efficiency"].isna().tolist() == [True]


@pytest.mark.parametrize("order", [1, -1])
def test_compare_names_the_run_that_is_too_short(order, tmp_path):
    short = make(tmp_path, "ppo", 1)
    config = CONFIG | {"learner": {"algorithm": "sac"}, "environment": {}}
    recorder = write_rank(tmp_path / "long", 0, size=1, config=config, env_id="solver")
    episode(recorder, 5.0, 500, 2)
    recorder.close()
    with pytest.raises(RunError, match="too short") as raised:
        compared([short, str(tmp_path / "long")][::order])
    assert str(raised.value).startswith(f"{short}:")


def test_settings_that_the_first_release_lacks_make_no_other_task():
    old = {"env": "CartPole-v1"}
    new = old | {"env_kwargs": [], "wrapper": [], "env_command": None}
    assert environment_key({"environment": old}) == environment_key({"environment": new})
