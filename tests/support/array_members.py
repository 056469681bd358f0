"""What several test modules share with test_schedulers.py."""

from __future__ import annotations

from conftest import finish
from job_scripts import SLURM, command, stand_ins, start

PRINTS_ARGUMENTS = "printf '<%s>' \"$@\"; echo"


def run_member(folder, content, member):
    environment = stand_ins(folder)
    command(environment, "mpirun", PRINTS_ARGUMENTS)
    (folder / "members").write_bytes(content)
    given = {**SLURM, "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": str(member), "GALA_MPI_MEMBERS": "members"}
    return finish(start(folder, script="array.sbatch", environment=environment, given=given), 60)
