"""--algorithm auto: its rule, its trial of a simulator, and what a run keeps of its choice."""

import random
import subprocess
import sys
from pathlib import Path

import gymnasium
import numpy as np
import pytest
from tank_fmu import write_fmu, write_task

from gala_mpi.cli.train import defaults
from gala_mpi.envs import instance as seeding
from gala_mpi.errors import ConfigError
from gala_mpi.plants.plant_env import PlantEnv
from gala_mpi.runs.run_folder import saved_config
from gala_mpi.settings.files import load_preset
from gala_mpi.train import auto as probe
from gala_mpi.train import auto as rule
from gala_mpi.train.auto import OpenChoice, read_or_open
from gala_mpi.train.scaling import budget_warning

PROGRAM = """
import gala_mpi
from gala_mpi.train import auto as rule

small = {"hidden": (8,), "budget": "per-rank"}
first = gala_mpi.train("task.toml", total_steps=16, out="first", **small)
assert first.config.learner.algorithm == "model-based"

# From now on a new choice would be PPO.
rule.PPO_LEAST_STEPS = rule.STEPS_PER_RANK["ppo"] = 1
gala_mpi.train("task.toml", algorithm="auto", total_steps=24, resume="first")
gala_mpi.train("task.toml", total_steps=8, init_from="first", out="second", **small)
"""


class Plant(gymnasium.Env):
    """Its episodes terminate after the given lengths in turn."""

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))
    steps_of_all = 0

    def __init__(self, lengths=(10**9,), crashes=False):
        self.lengths = list(lengths)
        self.crashes = crashes

    def reset(self, *, seed=None, options=None):
        self.left = self.lengths.pop(0)
        self.lengths.append(self.left)
        return np.zeros(1, np.float32), {}

    def step(self, action):
        if self.crashes:
            raise ArithmeticError("the mesh is torn")
        Plant.steps_of_all += 1
        self.left -= 1
        return np.zeros(1, np.float32), 0.0, self.left == 0, False, {}


@pytest.fixture(autouse=True)
def short_trial(monkeypatch):
    monkeypatch.setattr(probe, "MOST_STEPS", 12)
    monkeypatch.setattr(probe, "LONGEST_S", float("inf"))
    monkeypatch.setattr(Plant, "steps_of_all", 0)


def read(size=1, base=None, dry=False, **given):
    found = read_or_open(given, size, base, dry=dry)
    return found.decide() if isinstance(found, OpenChoice) else found


def chosen(**given):
    found = read(**{"algorithm": "auto", "env": "test_auto:Plant", "total_steps": 5000} | given)
    (line,) = [note for note in found.notes if note.startswith("auto: ")]
    assert line.startswith(f"auto: {found.settings.config.learner.algorithm}") and "\n" not in line
    return found.settings.config.learner.algorithm, line


@pytest.mark.parametrize(
    ("steps", "ranks", "step_s", "falls", "time_limit_s", "expected"),
    [
        (5000, 1, 1e-6, False, None, "model-based"),
        (5000, 1, 1e-6, True, None, "sac"),
        (2000, 1, 1e-6, True, None, "model-based"),
        (50_000, 1, 10.0, True, 60, "ppo"),
        (50_000, 256, 10.0, False, None, "model-based"),
        (None, 1, 1e-4, True, None, "ppo"),
        (None, 1, 0.1, False, None, "model-based"),
        (None, 1, 0.1, True, None, "sac"),
        (None, 128, 0.1, False, None, "ppo"),
        (None, 1, 0.1, False, 86_400, "ppo"),
    ],
)
def test_a_budget_decides_or_else_the_time_of_a_step(steps, ranks, step_s, falls, time_limit_s, expected):
    assert rule.choose(rule.CANDIDATES, steps, ranks, rule.Behaviour(step_s, falls), time_limit_s)[0] == expected


@pytest.mark.parametrize(
    ("given", "expected", "phrase"),
    [
        ({}, "model-based", "no episode terminated early"),
        ({"env_kwargs": ("lengths=[3]",)}, "model-based", "no episode terminated early"),
        ({"env_kwargs": ("lengths=[3,5]",)}, "sac", "episodes terminate early"),
        ({"env_kwargs": ("lengths=[3]",), "max_episode_steps": 9}, "sac", "episodes terminate early"),
        ({"env_kwargs": ("lengths=[3,5]",), "total_steps": 500}, "model-based", "and for SAC"),
        ({"env": "CartPole-v1"}, "ppo", "the spaces rule out sac and model-based"),
        ({"clip_range": 0.1}, "ppo", "sac has no --clip-range"),
        ({"tau": 0.1, "total_steps": 10**6}, "sac", "ppo has no --tau"),
        ({"replay_ratio": 1.0, "total_steps": 10**6}, "sac", "ppo has no --replay-ratio"),
        ({"core": "gru"}, "ppo", "the settings rule out sac"),
        ({"preset": "sac"}, "sac", "the preset"),
        ({"base": load_preset("ppo")}, "ppo", "the config"),
    ],
)
def test_the_plant_and_the_settings_narrow_the_choice(given, expected, phrase):
    algorithm, line = chosen(**given)
    assert algorithm == expected and phrase in line


def test_the_trial_ends_in_time_and_a_large_budget_needs_none(monkeypatch):
    assert chosen(total_steps=10**6)[0] == "ppo" and Plant.steps_of_all == 0
    clock = iter(range(0, 1000, 4))
    monkeypatch.setattr(probe, "time", type("Clock", (), {"monotonic": lambda: next(clock)}))
    monkeypatch.setattr(probe, "LONGEST_S", 10)
    found = read(algorithm="auto", env="test_auto:Plant")
    assert Plant.steps_of_all == 4 and "at 4,000 ms a step" in found.notes[-1]
    assert found.settings.config.run.total_steps == rule.BUDGETS["model-based"]
    assert budget_warning(read(64, algorithm="auto", env="test_auto:Plant").settings.config, 64) is None


def test_what_cannot_be_chosen_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"--algorithm: .*ppo has no --tau, sac has no --clip-range"):
        chosen(tau=0.1, clip_range=0.1)
    with pytest.raises(ConfigError, match="needs continuous actions"):
        chosen(env="CartPole-v1", replay_ratio=1.0)
    with pytest.raises(ConfigError, match="the mesh is torn"):
        chosen(env_kwargs=("crashes=true",))
    (tmp_path / "mine.toml").write_text('extends = "ppo"\n[learner]\nalgorithm = "auto"\n')
    with pytest.raises(ConfigError, match="give auto as a flag"):
        read(preset=str(tmp_path / "mine.toml"))


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_fmu("tank.fmu")
    write_task(Path(), solver_step="0.01", actions="{ inflow = [1, 5] }")


def test_only_task_files_choose_unasked_and_a_dry_run_starts_no_plant(task):
    released = read(env="test_auto:Plant", total_steps=500)
    assert released.settings.config.learner.algorithm == "ppo" and not released.notes
    found = read(env="task.toml", dry=True)
    assert "not tried" in found.notes[-1]
    assert {found.settings.sources[name] for name in ("algorithm", "total_steps")} == {"chosen by --algorithm auto"}
    assert read(env="task.toml", algorithm="a2c").settings.config.learner.algorithm == "a2c"
    assert defaults({"env": "task.toml"})[1]["algorithm"] == defaults({"algorithm": "auto"})[1]["algorithm"] == "auto"


def test_the_trial_keeps_the_rate_limit_of_a_task_file(task, monkeypatch):
    def step(self, action):
        taken.append(float(action[0]))
        return plain_step(self, action)

    taken = [1.0]
    plain_step = PlantEnv.step
    monkeypatch.setattr(PlantEnv, "step", step)
    write_task(Path(), "fixed_step = 0.5", duration="50", actions="{ inflow = [1, 5] }", max_rates="{ inflow = 0.1 }")
    read(env="task.toml", total_steps=500, workers=0)
    assert len(taken) == 13 and 0 < np.abs(np.diff(taken)).max() <= 0.05


def test_the_trial_changes_no_draw_of_a_module_or_a_constructor(tmp_path, monkeypatch):
    (tmp_path / "drawing.py").write_text("import random\nDRAWN = random.random()\n")
    monkeypatch.syspath_prepend(tmp_path)
    drawn = set()
    for algorithm in ("ppo", "auto"):
        monkeypatch.setattr(seeding, "_started", {})
        read(env="test_auto:Plant", algorithm=algorithm, total_steps=500, **{"import": ("drawing",)})
        drawn.add((sys.modules.pop("drawing").DRAWN, random.random()))
    assert len(drawn) == 1


@pytest.mark.extended
def test_all_ranks_take_one_choice_which_a_resume_and_a_warm_start_keep(task, one_mpi, tmp_path):
    done = one_mpi.run(2, "-c", PROGRAM, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert [saved_config(tmp_path / run).learner.algorithm for run in ("first", "second")] == ["model-based"] * 2
    lines = [line for line in done.stdout.splitlines() if line.startswith("auto: model-based")]
    for line, phrase in zip(lines, ("too small for PPO on 2 ranks", "resumed run", "--init-from"), strict=True):
        assert phrase in line


HANGS = """
import threading
from gymnasium.envs.classic_control import PendulumEnv

class Stuck(PendulumEnv):
    def step(self, action):
        threading.Event().wait()
"""


@pytest.mark.extended
def test_a_dry_run_ends_if_a_step_of_the_trial_hangs(tmp_path):
    (tmp_path / "hangs.py").write_text(HANGS)
    options = ["train", "--env", "hangs:Stuck", "--algorithm", "auto", "--dry-run", "--simulator-timeout-s", "0.5"]
    command = [sys.executable, "-m", "gala_mpi", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode and "a step of the trial takes longer than 0.5 s" in done.stderr, done.stderr
