"""Launching MPI programs from tests: as a subprocess, with a deadline and a clean environment.

The pytest process never imports mpi4py.MPI. Two MPI libraries are used: the one of the environment that runs
the tests, and a second one in an environment that GALA_MPI_SECOND_ENV names (by default .venv-openmpi beside the
tests' folder; `make setup` sets both up). GALA_MPI_FIRST_ENV names another one in place of the first (`make mpis`).
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import gc
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import costs
import pytest
from cluster import Cluster, ClusterUnavailable
from costs import descendants
from forked import Forks, program_of
from hypothesis import settings
from tiers import mark_extended

ROOT = Path(__file__).resolve().parent.parent
# Absolute, as tests change the folder; not resolved, as an environment is where its link to Python lies.
FIRST_ENV = Path(os.environ.get("GALA_MPI_FIRST_ENV", Path(sys.executable).parent.parent)).absolute()
SECOND_ENV = Path(os.environ.get("GALA_MPI_SECOND_ENV", ROOT / ".venv-openmpi")).absolute()
# Who is started in the background of a script, or by nohup, ignores one of these. So would all that the tests start,
# shells for good.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
# Open MPI's launcher does not start where a killed one that had its process number left a session folder.
SESSIONS = tempfile.TemporaryDirectory(prefix="mpi-", ignore_cleanup_errors=True)
atexit.register(SESSIONS.cleanup)
# Idle threads of NumPy and torch are not to spin on cores that other tests need.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
# Imports and figures make millions of objects. By default Python looks for garbage after every 700.
gc.set_threshold(50_000)
# An example may be held up for seconds.
settings.register_profile("shared machine", deadline=None)
settings.load_profile("shared machine")
# Tests pass on a machine that does other work too: a load of 12 on 2 cores makes everything some six times as long.
PATIENCE = float(os.environ.get("GALA_MPI_PATIENCE", "4"))
# In some jobs ranks wait for each other's answer many thousand times, and beside other work each answer waits for a
# core. Such a job took 30 times as long at a load of 40. These are its `timeout_s`, and the mark of its test.
ROUND_TRIPS_S = 600
round_trips = pytest.mark.timeout(ROUND_TRIPS_S * PATIENCE + 60)
# What changes a run: variables of launchers, of what is below MPI, and our own.
CHANGES_RUNS = ("PMI_", "PMIX_", "PRTE_", "OMPI_", "MPIR_", "I_MPI_", "HYDRA_", "SLURM_", "FI_", "UCX_", "GALA_MPI_")

# What Python, torch and the linker read when a process starts.
READ_AT_IMPORT = ("PYTHON", "LD_", "OMP_", "MKL_", "TORCH_", "CUDA_")
forks = functools.cache(Forks)


def clean_environment(**more: str) -> dict[str, str]:
    """The variables of this process, without those that change a run; and `more`."""
    return {**{k: v for k, v in os.environ.items() if not k.startswith(CHANGES_RUNS)}, **more}


@dataclass(frozen=True)
class Mpi:
    """An MPI library: its launcher, and a Python whose mpi4py uses it."""

    name: str
    mpirun: str
    python: str
    environment: tuple[tuple[str, str], ...] = ()
    prefix: tuple[str, ...] = ()  # before the launcher
    options: tuple[str, ...] = ()  # of the launcher
    under: tuple[str, ...] = ()  # before Python

    def command(self, size: int, *args: str, forked: bool = False) -> list[str]:
        """The command line that runs Python with `args` on `size` ranks."""
        python = forks(self.python).command if forked else [self.python]
        return [*self.prefix, self.mpirun, *self.options, "-n", str(size), *self.under, *python, *args]

    def surviving(self) -> Mpi:
        """The library with a launcher that lets the survivors of a killed rank go on."""
        if self.name == "openmpi":
            return replace(self, options=("--enable-recovery",))
        return replace(self, options=("-disable-auto-cleanup",), under=("sh", str(ROOT / "jobs" / "outlive.sh")))

    def start(
        self,
        size: int,
        *args: str,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        forked: bool = False,
    ) -> subprocess.Popen[str]:
        """Start Python with `args` on `size` ranks, in a process group of its own.

        Ranks that are `forked` start sooner. They have no limits of their own, nor another user.
        """
        environment = {"TMPDIR": tempfile.mkdtemp(dir=SESSIONS.name), **dict(self.environment), **(env or {})}
        return subprocess.Popen(
            self.command(size, *args, forked=forked),
            env=clean_environment(**environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=cwd,
            start_new_session=True,
        )

    def run(
        self,
        size: int,
        *args: str,
        timeout_s: float = 120,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run Python with `args` on `size` ranks to its end; `finish` says what `timeout_s` is.

        The ranks are forked, unless they are to start in some way of their own.
        """
        options = args[0].startswith("-") and args[0] not in ("-c", "-m", "-W")
        own_start = options or any(name.startswith(READ_AT_IMPORT) for name in (env or {}).keys() - {"PYTHONPATH"})
        return finish(self.start(size, *args, env=env, cwd=cwd, forked=not own_start), timeout_s)


def finish(process: subprocess.Popen[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Wait for a started job; a hang is a failure, and leaves no process behind.

    `timeout_s` is far more than the job takes on a machine of its own. Beside other work it has PATIENCE times as long.
    """
    timeout_s *= PATIENCE
    try:
        out, err = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        # Open MPI's launcher keeps what starts its daemons in process groups of their own, with our pipes open.
        kill(process)
        out, err = process.communicate()
        pytest.fail(f"no end after {timeout_s:g} s: {process.args}\n{out[-2000:]}\n{err[-4000:]}")
    return subprocess.CompletedProcess(process.args, process.returncode, out, err)


def wait_while_running(process: subprocess.Popen[str], happened: Callable[[], object], what: str) -> None:
    """Wait until something has happened. A job that ends first, or never gets there, is a failure."""
    deadline = time.monotonic() + 90 * PATIENCE
    while not happened():
        if process.poll() is not None or time.monotonic() > deadline:
            kill(process)
            pytest.fail(f"waited in vain for {what}: {process.communicate()}")
        time.sleep(0.2)


def read_until(process: subprocess.Popen[str], stream: IO[str] | None, enough: Callable[[str], object]) -> str:
    """Read a job's output until the text is enough. `finish` gives what comes after it."""
    assert stream is not None
    found = bytearray()

    def has_enough() -> object:
        if select.select([stream], [], [], 0)[0]:
            found.extend(os.read(stream.fileno(), 2**16))
        return enough(found.decode(errors="replace"))

    wait_while_running(process, has_enough, "its output")
    return found.decode(errors="replace")


def told(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """What a program has printed: a line of JSON. MPI libraries print lines of their own, before it and after it."""
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    assert lines, done.stderr
    return dict(json.loads(lines[-1]))


def kill(process: subprocess.Popen[str]) -> None:
    """Kill a started job, launcher and all."""
    for pid in (*descendants(process.pid), process.pid):
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            # The server would kill a fork only a while after its client.
            for one in dict.fromkeys((pid, program_of(pid))):
                os.kill(one, signal.SIGKILL)


def rank_process(launcher: int, rank: int) -> int:
    """The process of a rank below the launcher, found by the launcher's variables in its environment."""
    names = {f"{name}={rank}".encode() for name in ("PMI_RANK", "OMPI_COMM_WORLD_RANK")}
    for pid in descendants(launcher):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            # A shell that starts a rank has its variables too.
            is_shell = Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sh\0")
            if not is_shell and names & set(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")):
                return program_of(pid)
    pytest.fail(f"no process of rank {rank}")


# Open MPI's launcher wants to be told so; that of Open MPI 4 before it tells its version.
AS_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
# There are more ranks than cores: who waits is to leave them to others.
MPICH_SLEEPS = {"MPIR_CVAR_CH4_PROGRESS_THROTTLE": "1"}


def _mpis() -> dict[str, Mpi]:
    found = {}
    for folder in (FIRST_ENV, SECOND_ENV):
        python, mpirun = folder / "bin" / "python", folder / "bin" / "mpirun"
        launcher = str(mpirun) if mpirun.exists() else shutil.which("mpirun")
        if not python.exists() or launcher is None:
            continue
        asked = subprocess.run(
            [launcher, "--version"], env=clean_environment(**AS_ROOT), capture_output=True, text=True, check=False
        )
        if any(name in asked.stdout for name in ("Open MPI", "OpenRTE", "PRRTE")):
            environment = {
                **AS_ROOT,
                "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
                # The same for Open MPI 4.
                "OMPI_MCA_rmaps_base_oversubscribe": "1",
            }
            found["openmpi"] = Mpi("openmpi", launcher, str(python), tuple(environment.items()))
        else:
            found["mpich"] = Mpi("mpich", launcher, str(python), tuple(MPICH_SLEEPS.items()))
    return found


MPIS = _mpis()
STARTS_RANKS = {"mpi", "mpis", "one_mpi", "mpich", "cluster"}


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(costs)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark what starts ranks: `make check` leaves it out, but for one test of each kind. What is slow comes first.

    A long test that comes last would run alone.
    """
    assert "mpi4py.MPI" not in sys.modules, "some test module imports mpi4py.MPI"
    for item in items:
        if STARTS_RANKS.intersection(getattr(item, "fixturenames", ())):
            item.add_marker("job")
    mark_extended(items)
    items.sort(key=lambda item: item.get_closest_marker("slow") is None)
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)
    # What has been imported stays: Python's collector need not go through it again and again.
    gc.freeze()


def pytest_terminal_summary(terminalreporter: Any, exitstatus: int) -> None:
    """Show what jobs have printed on a real Slurm."""
    if exitstatus == 0 and os.environ.get("GALA_MPI_REQUIRE_SLURM"):
        for report in terminalreporter.getreports("passed"):
            if "/test_slurm.py" in report.nodeid and report.when == "call" and report.capstdout:
                terminalreporter.write_sep("_", report.nodeid)
                terminalreporter.write(report.capstdout)


def _get(name: str) -> Mpi:
    if name not in MPIS:
        if os.environ.get("GALA_MPI_REQUIRE_BOTH"):
            pytest.fail(f"{name} is required but was not found")
        pytest.skip(f"no {name} here: `make setup` sets it up")
    return MPIS[name]


Once = Callable[[str, Callable[[Path], object]], Path]


@pytest.fixture(scope="session")
def once(tmp_path_factory: pytest.TempPathFactory) -> Once:
    """`once(name, make)`: the folder that `make` fills for all tests that read it, whatever worker comes first."""
    # That of a worker lies in the one of the session.
    own = tmp_path_factory.getbasetemp()
    root = own.parent if "PYTEST_XDIST_WORKER" in os.environ else own

    def made(name: str, make: Callable[[Path], object]) -> Path:
        folder = root / "once" / name
        folder.parent.mkdir(exist_ok=True)
        with Path(f"{folder}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not folder.exists():
                folder.mkdir()
                make(folder)
                Path(f"{folder}.made").touch()
        if not Path(f"{folder}.made").exists():
            pytest.fail(f"{name} could not be made: the test that came first tells why")
        return folder

    return made


@pytest.fixture(params=["mpich", "openmpi"])
def mpi(request: pytest.FixtureRequest) -> Mpi:
    """Each of the two MPI libraries in turn."""
    return _get(request.param)


@pytest.fixture
def mpis() -> dict[str, Mpi]:
    """Both libraries by name."""
    return {name: _get(name) for name in ("mpich", "openmpi")}


def either() -> Mpi:
    """The library that `one_mpi` is."""
    return MPIS.get("mpich") or _get("openmpi")


@pytest.fixture
def one_mpi() -> Mpi:
    """Either MPI library, for what does not depend on it."""
    return either()


@pytest.fixture
def mpich() -> Mpi:
    """MPICH, for what only it can do."""
    return _get("mpich")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Three hosts with links of 1 Gbit/s: `cluster.mpi(mpi).run(3, ...)` runs one rank on each."""
    with contextlib.ExitStack() as stack:
        try:
            cluster = stack.enter_context(Cluster())
        except ClusterUnavailable as error:
            if os.environ.get("GALA_MPI_REQUIRE_CLUSTER"):
                pytest.fail(f"a virtual cluster is required: {error}")
            pytest.skip(f"no virtual cluster: {error}")
        yield cluster
