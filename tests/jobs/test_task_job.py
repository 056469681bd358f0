"""A job template with a task file."""

import signal

import pytest
from conftest import finish, forks
from foam_cases import openfoam_fixture  # noqa: F401
from job_scripts import SLURM, begun, start
from tank_fmu import write_fmu, write_task

pytestmark = pytest.mark.extended


@pytest.mark.not_in_ci
def test_a_job_on_an_fmu_queues_itself_and_continues(one_mpi, tmp_path):
    write_fmu(tmp_path / "tank.fmu")
    task = write_task(tmp_path, solver_step="0.05", actions="{ inflow = [0, 5] }")
    interrupt_and_continue(one_mpi, tmp_path, "--env", str(task), "--simulators", "2", "--batch-steps", "64")
    assert not list(tmp_path.rglob("fmu-unpacked-*"))


@pytest.mark.slow
def test_a_job_on_an_openfoam_case_queues_itself_and_continues(openfoam, one_mpi, once, tmp_path):
    task = openfoam.cylinder(once, tmp_path) / "task.toml"
    interrupt_and_continue(one_mpi, tmp_path, "--env", str(task), "--batch-steps", "16")
    assert {path.name for path in tmp_path.glob("run/simulators/*/*")} == {"solver.log"}


def interrupt_and_continue(one_mpi, tmp_path, *settings):
    arguments = (*settings, "--algorithm", "ppo", "--total-steps")
    where = {"environment": forks(one_mpi.python).environment, "given": {**SLURM, **dict(one_mpi.environment)}}
    first = start(tmp_path, *arguments, "100M", **where)
    begun(tmp_path)
    first.send_signal(signal.SIGUSR1)
    ended = finish(first, 60)
    assert ended.returncode == 75, ended.stderr
    assert (tmp_path / "queue").read_text() == "requeue incomplete 7\n"
    again = finish(start(tmp_path, *arguments, "200", **where), 60)
    assert again.returncode == 0, again.stderr
    assert (tmp_path / "run" / "segment-1" / "rank-00001.h5").exists()
