"""Which runs form a group, and which share a task."""

import pytest
from made_runs import CONFIG, episode, write_rank
from warm import analyse

from gala_analysis.command_line import options, read_runs
from gala_analysis.compare import measures, scores
from gala_analysis.runs import read_run


def make(folder, algorithm, value, **environment):
    run = folder / str(value)
    config = CONFIG | {"learner": {"algorithm": algorithm}, "environment": environment}
    recorder = write_rank(run, 0, size=1, config=config, env_id="solver")
    episode(recorder, 1.0, 100, value)
    recorder.close()
    return str(run)


def compared(runs, by="algorithm"):
    return scores(read_runs(options("compare", "").parse_args([*runs, "--by", by])), "steps", 1)


@pytest.mark.parametrize(
    "other", [{"env_command": "./flow 100"}, {"env_kwargs": ["g=5"]}, {"wrapper": ["a:b"]}, {"max_episode_steps": 9}]
)
def test_each_variant_of_an_environment_is_a_task(other, tmp_path, capsys):
    small = [make(tmp_path, "sac", 2), make(tmp_path, "ppo", 1)]
    table = compared([*small, make(tmp_path, "sac", 200, **other), make(tmp_path, "ppo", 100, **other)])
    assert table["score"].tolist() == [1, 1, 0, 0] and measures(table)[2]["probability"].tolist() == [1]
    assert not capsys.readouterr().err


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
