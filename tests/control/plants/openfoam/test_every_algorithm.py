"""Whole runs on a case: every algorithm, and episodes that diverge."""

import re

import numpy as np
import pytest
from foam_cases import both_builds, openfoam_fixture  # noqa: F401

from gala_control.plants.plant_env import PlantEnv
from gala_control.plants.task import load_task
from gala_mpi.envs.instance import Instance

PROGRAM = """
import gala_mpi
from gala_mpi.settings.algorithms import algorithm_names

small = dict(hidden=(8,), max_episode_steps=8, base_controller="controllers:proportional")
for algorithm in algorithm_names():
    gala_mpi.train("task.toml", algorithm=algorithm, **small, total_steps=8, out=algorithm)
    gala_mpi.train("task.toml", resume=algorithm, base_controller=small["base_controller"], total_steps=16)
    found = gala_mpi.evaluate(algorithm, env="task.toml", base_controller=small["base_controller"], episodes=1)
    assert -8 < found.returns[0] < 4, (algorithm, found.returns)
"""


@pytest.mark.slow
def test_every_algorithm_trains_resumes_and_evaluates_on_a_case(openfoam, one_mpi, once, tmp_path):
    done = one_mpi.run(1, "-c", PROGRAM, cwd=openfoam.cylinder(once, tmp_path), timeout_s=300)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_run_whose_episodes_all_diverge_needs_no_restart(openfoam, one_mpi, once, tmp_path):
    task = openfoam.cylinder(once, tmp_path) / "task.toml"
    task.write_text(task.read_text().replace("[-0.4, 0.4]", "[-1e5, 1e5]").replace("fail_when", "# fail_when"))
    arguments = ["train", "--env", "task.toml", "--algorithm", "ppo", "--total-steps", "16"]
    arguments += ["--max-env-restarts", "0", "--out", "run"]
    done = one_mpi.run(1, "-m", "gala_mpi", *arguments, cwd=tmp_path, timeout_s=300)
    assert done.returncode == 0, done.stderr
    assert "sigFpe" in done.stderr
    assert re.search(r"finished: \d+ steps.*failed 1\b", done.stdout + done.stderr)


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
@pytest.mark.parametrize("how", ["decomposed", "without traps"])
def test_divergence_is_told_from_a_fault(openfoam, once, tmp_path, monkeypatch, how):
    path = openfoam.cylinder(once, tmp_path) / "task.toml"
    text = path.read_text().replace("[-0.4, 0.4]", "[-1e9, 1e9]").replace("fail_when", "# fail_when")
    if how == "decomposed":
        text = text.replace("[openfoam]", f'[openfoam]\ncommand = "{openfoam.launcher} -n 2 pimpleFoam -parallel"')
    else:
        monkeypatch.setenv("FOAM_SIGFPE", "false")
    path.write_text(f"failure_reward = -9999\n{text}")
    with PlantEnv(load_task(path), Instance(root=tmp_path)) as env:
        env.reset(seed=0)
        outcomes = (env.step(np.array([1e9]))[1:] for _ in range(80))
        assert next(one for one in outcomes if one[1]) == (-9999, True, False, {"failed": 1})
