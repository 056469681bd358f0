"""A job template with a task file."""

import signal

from conftest import finish, forks
from tank_fmu import write_fmu, write_task
from test_jobs import SLURM, begun, start


def test_a_job_on_a_task_file_queues_itself_and_continues(one_mpi, tmp_path):
    write_fmu(tmp_path / "tank.fmu")
    task = write_task(tmp_path, solver_step="0.05", actions="{ inflow = [0, 5] }")
    arguments = ("--env", str(task), "--simulators", "2", "--batch-steps", "64", "--total-steps")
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
    assert not list(tmp_path.rglob("fmu-unpacked-*"))
