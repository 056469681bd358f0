"""What several test modules share with test_jobs.py."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

import lazy_loader
from conftest import ROOT, clean_environment
from harness.slurm import wait_for

ENVIRONMENT = Path(sys.executable).parent.parent
LIBRARIES = Path(lazy_loader.__file__).parents[1]
SLURM = MappingProxyType(
    {"SLURM_JOB_NAME": "test", "SLURM_JOB_ID": "7", "SLURM_NTASKS": "2", "SLURM_CPUS_PER_TASK": "1"}
)
LSF = MappingProxyType(
    {
        "LSB_JOBID": "9",
        "LSB_JOBNAME": "night",
        "LSB_DJOB_NUMPROC": "4",
        "LSB_MCPU_HOSTS": "n1 2 n2 2",
        "LSB_JOBINDEX": "0",
    }
)
CARTPOLE = ("--preset", "cartpole")


def command(folder: Path, name: str, script: str) -> Path:
    """Put a stand-in for a command into a folder of the path."""
    path = folder / "bin" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/bash\n{script}\n")
    path.chmod(0o755)
    return path


def start(
    folder: Path,
    *args: str,
    script: str = "train.sbatch",
    launcher: str = "mpirun",
    environment: Path = ENVIRONMENT,
    given: Mapping[str, str] = SLURM,
) -> subprocess.Popen[str]:
    """Run a job script as its scheduler would, with a queue that only writes down what it is asked."""
    state = "JobState=RUNNING Reason=None Restarts=${SLURM_RESTART_COUNT:-0} TimeLimit=08:00:00"
    state += " PreemptTime=${PREEMPTED:-None}"
    command(folder, "scontrol", f'[ "$1" = show ] && echo "{state}" || echo "$@" >> {folder}/queue')
    clean = clean_environment()
    ours = {"GALA_MPI_ENV": str(environment), "GALA_MPI_LAUNCHER": launcher, "GALA_MPI_OUT": str(folder / "run")}
    where = {"SLURM_SUBMIT_DIR": str(ROOT), "PBS_O_WORKDIR": str(ROOT), "LS_SUBCWD": str(ROOT)}
    # Schedulers run a copy of the script, elsewhere and under another name.
    spooled = shutil.copy(ROOT / "jobs" / script, folder / "spooled")
    return subprocess.Popen(
        ["bash", str(spooled), *args],
        env={**clean, **ours, **where, **given, "PATH": f"{folder}/bin:{clean['PATH']}"},
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def pbs(folder: Path) -> dict[str, str]:
    """The variables of a PBS job with two ranks on each of two nodes."""
    nodes = folder / "nodes"
    nodes.write_text("n1\nn1\nn2\nn2\n")
    return {"PBS_JOBID": "9.server", "PBS_JOBNAME": "night", "PBS_NODEFILE": str(nodes)}


def begun(folder: Path) -> None:
    """Wait until the second rank of the job's run has its first checkpoint."""
    wait_for(lambda: list(folder.glob("run/checkpoints/rank-00001/segment-0-*")), "the first checkpoint")


def stand_ins(folder: Path, library: str = "MPICH Version: 5.0.2") -> Path:
    """An environment whose launchers say what they are told, and whose runs never begin."""
    environment = folder / "env"
    for name in ("srun", "mpirun", "mpiexec.hydra"):
        command(
            environment,
            name,
            f'[ "$1" = --mpi=list ] && echo "pmi2 pmix" || echo {name} "$@" with $OMP_NUM_THREADS threads',
        )
    # As in a container: a banner, none of the job's variables, and another folder. -S starts sooner.
    python = f'echo welcome >&2; cd /; exec env -i PYTHONPATH={ROOT}:{LIBRARIES} {sys.executable} -S "$@"'
    command(environment, "python", f"""[ "$1" = -c ] && echo '{library}' && exit\n{python}""")
    command(environment, "gala-mpi-analysis", "exit 2")
    command(environment, "gala-mpi", "exit 2")
    (environment / "bin" / "activate").write_text(f'PATH="{environment}/bin:$PATH"\n')
    return environment
