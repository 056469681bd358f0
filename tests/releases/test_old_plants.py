"""The runs on a task file that a release stored (see `make_run.py`) open whole, and their policies act as they did."""

import ctypes
import platform

import numpy as np
import pytest
from c_exports import run
from commands import run_export
from make_run import along_episode
from released_runs import FIFTH, SIXTH, contents, newest, unpack
from warm import analyse

import gala_mpi

CODE = {"limited": {}, "corrected": {"base_controller": "fill:proportional"}}
UNCHECKED = "cannot be checked for edits"
runs_its_fmu = pytest.mark.skipif(platform.machine() != "x86_64", reason="the stored FMU has a binary for x86-64 only")


@pytest.fixture
def plant(request, tmp_path, monkeypatch):
    folder = unpack(getattr(request, "param", FIFTH), tmp_path).with_name("plant")
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    return folder


@pytest.mark.parametrize("plant", [FIFTH, SIXTH], indirect=True)
@pytest.mark.parametrize("name", CODE)
def test_the_policy_acts_as_under_its_release(name, plant):
    policy = gala_mpi.load_policy(name, 0, **CODE[name])
    with np.load(plant.with_suffix(".npz")) as then:
        np.testing.assert_allclose(along_episode(policy, then["observations"]), then[name], atol=1e-4)


@runs_its_fmu
@pytest.mark.extended
@pytest.mark.parametrize("plant", [FIFTH, SIXTH], indirect=True)
def test_its_export_acts_as_under_its_release_and_knows_the_trained_range(plant):
    run_export(["limited", "--env", "task.toml", "--policy", "0", "--out", "p.c"])
    run(plant, "cc", "-shared", "-fPIC", "p.c", "-lm", "-o", "p.so")
    act, action, state = ctypes.CDLL(plant / "p.so").policy_act, np.zeros(1), np.zeros(999, "f")
    ctypes.CDLL(plant / "p.so").policy_begin(state.ctypes)
    with np.load(plant.with_suffix(".npz")) as then:
        for observation, expected in zip(then["observations"].astype(float), then["limited"], strict=True):
            assert act(observation.ctypes, action.ctypes, state.ctypes) == 0
            np.testing.assert_allclose(action, expected, atol=1e-4)
    assert act(np.full_like(observation, -9999).ctypes, action.ctypes, state.ctypes) == 2


def test_its_base_controller_is_said_to_be_unchecked(plant, caplog):
    gala_mpi.load_policy("corrected", 0, **CODE["corrected"])
    assert caplog.text.count(UNCHECKED) == 1


@pytest.mark.extended
def test_the_report_shows_its_evaluations_and_its_model(plant, tmp_path):
    before = contents(plant)
    done = analyse("report", plant / "limited", "--out", tmp_path)
    assert done.returncode == 0 and "It beats baseline zero" in done.stdout, done
    page = (tmp_path / "report.html").read_text()
    assert "actions 2 periods late" in page and "slow" in page and "cannot be read" not in page
    assert contents(plant) == before


@runs_its_fmu
@pytest.mark.extended
@pytest.mark.parametrize(("name", "steps"), [("limited", 420), ("corrected", 288)])
def test_it_resumes_on_its_unchanged_task(name, steps, plant, one_mpi):
    code = [word for value in CODE[name].values() for word in ("--base-controller", value)]
    options = ["--resume", name, "--env", "task.toml", "--total-steps", str(steps), *code]
    done = one_mpi.run(1, "-m", "gala_mpi", "train", *options, cwd=plant)
    assert done.returncode == 0, done.stderr
    assert newest(plant / name).facts.agent_steps == steps
    assert done.stderr.count(UNCHECKED) == (name == "corrected")


@pytest.mark.not_in_ci
@runs_its_fmu
def test_an_evaluation_on_several_ranks_says_once_that_the_controller_is_unchecked(plant, one_mpi):
    options = ["--env", "task.toml", "--base-controller", "fill:proportional", "--episodes", "2"]
    done = one_mpi.run(2, "-m", "gala_mpi", "eval", "corrected", *options, cwd=plant)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(UNCHECKED) == 1
