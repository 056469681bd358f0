"""A Slurm of two nodes on one machine, for as long as a `with` block, and a user's folder on it.

slurm.sh starts it and ends it.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

from harness.launch import MPICH_SLEEPS, ROOT, clean_environment, program_of

SCRIPT = Path(__file__).with_name("slurm.sh")
NONE: Mapping[str, str] = MappingProxyType({})
BASES = Path("/tmp")  # munge's own user reads a part of it, which it may not in a folder of pytest's
WAIT_S = 400
# Each question to Slurm starts a program.
LOOK_EVERY_S = 0.5
LOOKS_PER_QUESTION = 10
ONE_NODE = ("--nodes=1", "--ntasks-per-node=2", "--mem-per-cpu=1G", "--time=20")
TWO_NODES = ("--nodes=2", "--ntasks-per-node=1", "--mem-per-cpu=1G", "--time=20")


class SlurmUnavailable(Exception):
    """This machine or this user cannot have a Slurm."""


class Slurm:
    """Slurm and its commands, for jobs that train in `venv`."""

    def __init__(self, venv: Path) -> None:
        self.base = BASES / f"gala-mpi-slurm-{os.getpid()}"
        # Jobs may begin again after some seconds, and a node is down after some more.
        settings = {"PORT": str(_free_ports(3)), "REQUEUE_S": "8", "TIMEOUT_S": "40", "KILL_WAIT_S": "5"}
        self.environment = {
            **clean_environment(**settings, **MPICH_SLEEPS, GALA_MPI_ENV=str(venv), OMP_NUM_THREADS="1"),
            "BASE": str(self.base),
            "SLURM_CONF": str(self.base / "slurm.conf"),
        }

    def __enter__(self) -> Slurm:
        if os.geteuid() != 0:
            raise SlurmUnavailable("only root can start one")
        remove_leftovers()
        try:
            self.script("start")
        except subprocess.CalledProcessError as error:
            self.__exit__()
            raise SlurmUnavailable(f"{error.stdout}{error.stderr}") from error
        return self

    def __exit__(self, *_: object) -> None:
        self.script("clean")

    def script(self, *args: str) -> None:
        """Do something with the daemons: what slurm.sh can be told."""
        self.run("bash", str(SCRIPT), *args)

    def run(self, *command: str, env: Mapping[str, str] = NONE, cwd: Path | None = None, check: bool = True) -> str:
        """What a command prints. Raises CalledProcessError, if `check`."""
        done = subprocess.run(
            command,
            env={**self.environment, **env},
            cwd=cwd,
            check=check,
            capture_output=True,
            text=True,
            timeout=300,
        )
        return done.stdout + ("" if check else done.stderr)

    def submit(self, folder: Path, *command: str, env: Mapping[str, str] = NONE) -> int:
        """Submit a job from a folder; its number."""
        return int(self.run("sbatch", "--parsable", *command, env=env, cwd=folder).strip())

    def fact(self, job: int, name: str) -> str:
        """What Slurm says of a job, such as its JobState; of an array, of its first member."""
        said = self.run("scontrol", "show", "job", str(job), check=False)
        found = re.search(rf"\b{name}=(\S+)", said)
        return found[1] if found else ""

    def exit_code(self, job: int) -> int:
        """Wait for the end of a job; its exit code, or minus the signal that ended it."""
        wait_for(lambda: self.fact(job, "JobState") in ENDED, f"the end of job {job}")
        code, _, number = self.fact(job, "ExitCode").partition(":")
        return int(code) or -int(number)

    def warn(self, job: int) -> None:
        """Tell a job of its time limit, as its --signal=B:USR1@300 does."""
        self.run("scancel", "--batch", "--signal=USR1", str(job))

    def kill_node(self, node: str, *, whole: bool) -> None:
        """Kill the daemon of a node, or all that it has started too; `script("start-node", node)` is the way back."""
        self.script("kill-node", node)
        if whole:
            # What watches over processes first, or it would tell of their death.
            for pid in sorted(self._started_on(node), key=lambda pid: not _is_step_daemon(pid)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def mark_down(self, node: str) -> None:
        """Do at once what Slurm does after a node has been silent for a while."""
        self.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=Not responding")

    def _started_on(self, node: str) -> set[int]:
        """The processes that a node has started, and the step daemons above them."""
        found = set()
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                variables = (entry / "environ").read_bytes().split(b"\0")
                mine = f"SLURM_CONF={self.base}/slurm.conf".encode() in variables
                if mine and f"SLURMD_NODENAME={node}".encode() in variables:
                    found.add(int(entry.name))
                    above = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
                    found |= {above} if _is_step_daemon(above) else set()
        return found


def _is_step_daemon(pid: int) -> bool:
    """Whether a process is Slurm's, of one step of a job."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().startswith("slurmstepd")
    return False


ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED"}


def wait_for(happened: Callable[[], object], what: str) -> None:
    """Wait until something has happened."""
    deadline = time.monotonic() + WAIT_S
    while not happened():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(LOOK_EVERY_S)


class SlurmSite:
    """A user's folder on a cluster, with the job scripts in it."""

    def __init__(self, slurm: Slurm, folder: Path) -> None:
        self.slurm, self.folder = slurm, folder
        shutil.copytree(ROOT / "jobs", folder / "jobs")
        (folder / "logs").mkdir()
        self._jobs: list[int] = []

    def submit(self, *command: str, **env: str) -> int:
        # MPICH's start under srun can hang. The job then starts it again, which must come before WAIT_S has passed.
        env = {"GALA_MPI_START_TIMEOUT_S": "180", **env}
        self._jobs.append(self.slurm.submit(self.folder, *command, env=env))
        return self._jobs[-1]

    def train(self, *args: str, nodes: tuple[str, ...] = TWO_NODES, **env: str) -> int:
        return self.submit(*nodes, "jobs/train.sbatch", *args, **env)

    def run(self, job: int) -> Path:
        return self.folder / "runs" / f"gala-mpi-{job}"

    def log(self, job: int) -> str:
        path = next(iter((self.folder / "logs").glob(f"*-{job}*.log")), None)
        return path.read_text(errors="replace") if path else ""

    def says(self, job: int, text: str, times: int = 1) -> None:
        """Wait until the job has said it so often, while it is neither over nor gone."""
        over: list[str] = []
        looks = itertools.count(1)

        def said() -> bool:
            if self.log(job).count(text) >= times:
                return True
            assert not over, f"job {job} is {over[0]}, and has not said {text!r}:\n{self.log(job)}"
            if next(looks) % LOOKS_PER_QUESTION == 0 and (state := self.slurm.fact(job, "JobState")) in ENDED:
                over.append(state)
            return False

        wait_for(said, f"{text} of job {job}: {self.log(job)}")

    def ends(self, job: int) -> int:
        code = self.slurm.exit_code(job)
        print(self.log(job))
        return code

    def ranks(self, job: int) -> list[int]:
        """The processes of the run's ranks, by rank."""
        found = {}
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError, ValueError, KeyError):
                words = (entry / "cmdline").read_bytes().split(b"\0")
                variables = (entry / "environ").read_bytes().split(b"\0")
                if b"train" in words and any(b"python" in word for word in words[:1]):
                    of = dict(variable.split(b"=", 1) for variable in variables if b"=" in variable)
                    if of[b"SLURM_JOB_ID"] == str(job).encode():
                        found[int(of.get(b"PMI_RANK") or of[b"SLURM_PROCID"])] = program_of(int(entry.name))
        return [found[rank] for rank in sorted(found)]

    def close(self) -> None:
        for job in self._jobs:
            self.slurm.run("scancel", str(job), check=False)
        for job in self._jobs:
            for pid in self.ranks(job):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def remove_leftovers() -> None:
    """End the daemons of sessions that are dead."""
    for base in BASES.glob("gala-mpi-slurm-*"):
        pid = base.name.rpartition("-")[2]
        if pid.isdigit() and not Path(f"/proc/{pid}").exists():
            for file in base.rglob("*.pid"):
                with contextlib.suppress(OSError, ValueError):
                    number = int(file.read_text())
                    # Process numbers come again.
                    if str(base).encode() in Path(f"/proc/{number}/cmdline").read_bytes():
                        os.kill(number, signal.SIGKILL)
            shutil.rmtree(base, ignore_errors=True)


def _free_ports(count: int) -> int:
    """The first of some ports in a row that nobody listens at."""
    for first in range(17000 + os.getpid() % 1000 * 4, 30000, count):
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.socket()).bind(("", port))
            return first
    raise SlurmUnavailable("no port is free")
