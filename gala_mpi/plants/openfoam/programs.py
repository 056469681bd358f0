"""OpenFOAM's programs as child processes, which die with the rank and write to one bounded log. Local."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from gala_mpi.envs.solvers.solver_log import MARK, LogLimit, log_of, open_log, quoted
from gala_mpi.envs.workers.child_process import ProcessTree, child_environment
from gala_mpi.plants.openfoam.case import time_folders
from gala_mpi.plants.openfoam.foam_file import Dictionary, Reader
from gala_mpi.plants.openfoam.versions import check_installation
from gala_mpi.plants.plant import PlantFailedError

END_WITHIN_S = 5.0
# A FATAL IO ERROR is about a file, unless the solver does not trap exceptions and reads back a residual of its own.
DIVERGED = re.compile(r"sigFpe|Floating point exception|FOAM FATAL ERROR|word '-?(nan|inf)'")
NOT_INSTALLED = (
    "source OpenFOAM's etc/bashrc or load its module before mpirun, or install it (Debian: apt install openfoam)"
)
# OpenFOAM stops if the name of its working folder has one of these.
NOT_IN_FILE_NAMES = re.compile(r"""[\s"']""")
CONTROL_DICT = Path("system/controlDict")
WRONG_LAUNCHER = "attempt to run parallel on 1 processor"


class Programs:
    """Runs one program at a time in the folder `case`, with its output in the log of the simulator's `folder`.

    Waits end with the program. Their deadline is that of the simulator's call, --simulator-timeout-s.
    """

    def __init__(self, case: Path, folder: Path) -> None:
        self._case = case
        self._variables = child_environment() | _installation() | {"PWD": _name_of(case)}
        self._log_path = log_of(folder)
        self._log = open_log(self._log_path)
        self._limit = LogLimit([self._log_path], self._log)
        self._tree: ProcessTree | None = None
        self._name = ""

    def start(self, words: Sequence[str], output: Path | None = None) -> subprocess.Popen[bytes]:
        """Start a program in place of the last. It prints to `output`, if that is given. Raises ValueError."""
        self.stop()
        self._name = words[0]
        self._log.write(MARK)
        try:
            with output.open("wb") if output else contextlib.nullcontext(self._log) as stdout:
                self._tree = ProcessTree(words, [], self._variables, stdout, self._log, cwd=self._case)
        except OSError as error:
            remedy = "check [openfoam] command" if shutil.which("foamDictionary") else NOT_INSTALLED
            raise ValueError(f"{words[0]} cannot be started ({error.strerror}); {remedy}") from error
        return self._tree.process

    def run(self, words: Sequence[str], output: Path | None = None) -> None:
        """Run a utility to its end. Raises ValueError."""
        if self.start(words, output).wait():
            raise ValueError(str(self.failure()))

    def read_controls(self) -> Dictionary:
        """Return the case's controlDict, expanded as only OpenFOAM can. Raises ValueError, also for its version."""
        output = self._case / "controlDict.expanded"
        self.run(["foamDictionary", "-help"], output)
        check_installation(output.read_text(errors="replace"))
        self.run(["foamDictionary", "-expand", str(CONTROL_DICT)], output)
        return Reader(output.read_bytes(), CONTROL_DICT).entries()

    def decompose(self, *options: str) -> None:
        """Decompose a time, and the mesh unless the case has parts already. Raises ValueError."""
        only_fields = ["-fields"] if any(self._case.glob("processor*/")) else []
        self.run(["decomposePar", *options, *only_fields])
        # v1912 seeks boundaryData through processorN/.., even where the parts are collated into one folder.
        for collated in self._case.glob("processors[0-9]*/"):
            for rank in range(int(collated.name.removeprefix("processors").partition("_")[0])):
                (self._case / f"processor{rank}").mkdir(exist_ok=True)

    def latest_time(self) -> Path:
        """End the solver, and return the folder of the last time that it has written, whole. Raises ValueError."""
        self.stop()
        if any(self._case.glob("processor*/")):
            self.run(["reconstructPar", "-latestTime"])
        return list(time_folders(self._case).values())[-1]

    def is_running(self) -> bool:
        """Whether the last program is still running."""
        return self._tree is not None and self._tree.process.poll() is None

    def failure(self) -> Exception:
        """Why the last program has ended: PlantFailedError if it has diverged, and otherwise RuntimeError."""
        assert self._tree, "a program was started"
        code = self._tree.process.returncode
        ending = f"was killed by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with code {code}"
        # Any number of episodes may diverge, so none leaves a file behind.
        message = f"{self._name} {ending}{quoted(self._log_path, self._log, keeps_copy=False)}"
        if code and DIVERGED.search(message) and WRONG_LAUNCHER not in message:
            return PlantFailedError(message)
        message = f"{self._name} {ending}{quoted(self._log_path, self._log)}"
        if WRONG_LAUNCHER in message:
            return RuntimeError(f"{message}; in command, give the full path of the mpirun that belongs to OpenFOAM")
        if "invalid fileName" in message and NOT_IN_FILE_NAMES.search(str(self._case)):
            # A launcher may set $PWD anew.
            return RuntimeError(f"{message}; choose a folder for the run whose path has no spaces or quotes")
        if code == 0:
            return RuntimeError(
                f"{self._name} ended before its episode did; remove runTimeControl and residualControl from the case, "
                "and see the manual for the versions of OpenFOAM that are known to work"
            )
        return RuntimeError(message)

    def stop(self) -> None:
        """End the last program, and all that it has started."""
        if self._tree is None:
            return
        tree = self._tree
        self._tree = None
        tree.note()
        # A launcher removes its shared memory and temporary files, unless it is killed outright.
        tree.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            tree.process.wait(END_WITHIN_S)
        tree.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            tree.process.wait(END_WITHIN_S)

    def close(self) -> None:
        """End the last program, and close the log."""
        self.stop()
        self._limit.close()
        self._log.close()


def _name_of(case: Path) -> str:
    """A name of the working folder `case` that OpenFOAM takes. It reads $PWD, if that leads to the same folder."""
    return "/proc/self/cwd" if NOT_IN_FILE_NAMES.search(str(case)) else str(case)


def _installation() -> dict[str, str]:
    """Debian's OpenFOAM finds its own files only through a variable, which nothing sets."""
    program = shutil.which("foamDictionary")
    if program is None or "WM_PROJECT_DIR" in child_environment():
        return {}
    shared = Path(program).resolve().parents[1] / "share/openfoam"
    return {"WM_PROJECT_DIR": str(shared)} if shared.is_dir() else {}
