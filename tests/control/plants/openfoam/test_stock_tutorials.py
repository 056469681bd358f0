"""OpenFOAM's own tutorials train with nothing but a task file."""

import gzip
import re
import shutil

import numpy as np
import pytest
from foam_cases import append, both_builds, openfoam_fixture  # noqa: F401

from gala_control.plants.plant_env import PlantEnv
from gala_control.plants.task import load_task
from gala_mpi.envs.instance import Instance
from gala_mpi.runs.evaluations import read_comparisons
from gala_mpi.runs.run_folder import read_run_id

# k-epsilon with an adjusted time step. The case's own probes write only with its fields.
JUNCTION = """
period = 0.01
duration = 0.05
observe = ["left", "right", "k"]
reward = "-abs(left + right)"
failure_reward = -100
actions.back_pressure = [-5, 15]

[openfoam]
case = "case"
actuators.back_pressure = { type = "value", patch = "outlet1", field = "p" }
sensors.left = { function = "probes", file = "U", column = 2, component = "y" }
sensors.right = { function = "probes", file = "U", column = 3, component = "y" }
sensors.k = { field = "k", at = [0.21, 0.001, 0.01] }
"""
# Convection in binary files, with two heaters in the floor.
CELLS = """
period = 5
duration = 25
observe = ["left", "right"]
reward = "-abs(left - 300.6) - abs(right - 300.6)"
failure_reward = -100
actions = { left_heater = [299, 303], right_heater = [299, 303] }

[openfoam]
case = "case"
actuators.left_heater = { type = "value", patch = "floor", field = "T", box = [[0, -1, -1], [4.5, 1, 1]] }
actuators.right_heater = { type = "value", patch = "floor", field = "T", box = [[4.5, -1, -1], [9, 1, 1]] }
sensors.left = { field = "T", at = [2.25, 0.05, 0] }
sensors.right = { field = "T", at = [6.75, 0.05, 0] }
"""
TUTORIALS = {
    "junction": ("incompressible/pimpleFoam/RAS/TJunction", "pimpleFoam", 0.1, JUNCTION),
    "cells": ("heatTransfer/buoyantBoussinesqPimpleFoam/BenardCells", "buoyantBoussinesqPimpleFoam", 50, CELLS),
}


def spun_up(openfoam, once, folder, name):
    """Copy one of TUTORIALS into `folder`, after its solver's run, and return its task."""
    tutorial, solver, end_s, task = TUTORIALS[name]

    def make(shared):
        case = shutil.copytree(openfoam.tutorials / tutorial, shared / "case")
        for path in case.rglob("*.gz"):
            path.with_suffix("").write_bytes(gzip.decompress(path.read_bytes()))
            path.unlink()
        if (case / "0.orig").exists():
            (case / "0.orig").rename(case / "0")
        append(case / "system/controlDict", f"endTime {end_s};")
        openfoam.run(case, "blockMesh")
        openfoam.run(case, solver)
        (shared / "task.toml").write_text(task)

    shutil.copytree(once(f"{name}-{openfoam.name}", make), folder, dirs_exist_ok=True)
    return load_task(folder / "task.toml")


def last_observations(task, *actions):
    """For each action, what is observed after it has been held for an episode."""
    observations = []
    with PlantEnv(task, Instance(root=task.file.path.parent)) as env:
        for action in actions:
            env.reset(seed=0)
            observations.append([env.step(np.array(action))[0] for _ in range(5)][-1])
    return observations


def train(mpi, folder, *options, code=0):
    arguments = ["train", "--env", "task.toml", *options]
    done = mpi.run(2, "-m", "gala_mpi", *arguments, cwd=folder, timeout_s=300)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


@pytest.mark.cases_not_in_ci(openfoam=["debian"])
@both_builds
def test_a_turbulent_junction_follows_its_back_pressure(openfoam, once, tmp_path):
    task = spun_up(openfoam, once, tmp_path, "junction")
    assert task.file.model.verify(task.file.timing, Instance(root=tmp_path))
    sucked, held_back = last_observations(task, [-5], [15])
    assert sucked[0] < held_back[0] - 0.5, "the left branch flows towards -y"
    assert [signal.unit for signal in task.signals.actions] == ["m2/s2"]


@pytest.mark.slow
@pytest.mark.parametrize("openfoam", ["conda-forge"], indirect=True)
def test_a_turbulent_junction_trains_under_ppo_with_evaluations(openfoam, once, one_mpi, tmp_path):
    spun_up(openfoam, once, tmp_path, "junction")
    evaluating = ["--eval-every", "10", "--eval-episodes", "1"]
    said = train(one_mpi, tmp_path, "--algorithm", "ppo", "--out", "run", "--total-steps", "20", *evaluating)
    assert "2 ranks x 1 simulator" in said
    assert re.search(r"finished: \d+ steps.*failed 0\b", said)
    options = ["--env", "task.toml", "--episodes", "2", "--baseline", "zero", "--env-kwargs", "record=kept"]
    done = one_mpi.run(1, "-m", "gala_mpi", "eval", "run", *options, cwd=tmp_path, timeout_s=300)
    assert done.returncode == 0, done.stderr
    assert len(list(tmp_path.glob("kept/*/U"))) > 1
    assert [one.changes for one in read_comparisons(tmp_path / "run", read_run_id(tmp_path / "run"))] == [""]


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_heated_cells_follow_their_heaters(openfoam, once, tmp_path):
    task = spun_up(openfoam, once, tmp_path, "cells")
    assert task.file.model.verify(task.file.timing, Instance(root=tmp_path))
    warm_left, warm_right = last_observations(task, [303, 299], [299, 303])
    assert warm_left[0] > 301.5 > 300.5 > warm_left[1]
    assert warm_right == pytest.approx(warm_left[::-1], abs=0.01)


@pytest.mark.slow
def test_heated_cells_train_under_sac_with_a_base_controller_and_resume(openfoam, once, one_mpi, tmp_path):
    spun_up(openfoam, once, tmp_path, "cells")
    (tmp_path / "steady.py").write_text("def heat(observation):\n    return [301, 301]\n")
    options = ["--algorithm", "sac", "--base-controller", "steady:heat"]
    assert re.search(
        r"finished: \d+ steps.*failed 0\b", train(one_mpi, tmp_path, *options, "--out", "run", "--total-steps", "20")
    )
    assert "finished: 3" in train(one_mpi, tmp_path, *options, "--resume", "run", "--total-steps", "30")
    append(tmp_path / "case/constant/transportProperties", "nu 0.002;")
    assert "the plant case changed" in train(
        one_mpi, tmp_path, *options, "--resume", "run", "--total-steps", "40", code=2
    )
