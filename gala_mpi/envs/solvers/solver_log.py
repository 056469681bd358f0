"""The log of a solver, in its instance's folder, its bound on disk, and what an error quotes of it.

Restarts and resumes append to the file. Each begins with a mark, so that no error quotes an earlier process.
A solver writes straight into the file, so it never waits for us, and nothing that it has written is lost in a crash.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
import threading
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import BinaryIO

from gala_mpi.envs.instance import is_temporary
from gala_mpi.envs.solvers.crash_causes import cause_and_end
from gala_mpi.envs.solvers.solver_protocol import SolverError, printable
from gala_mpi.envs.workers.descendants import numbered

# gala_solver_mpi.c writes the same.
MARK = b"--- gala-mpi: the solver starts ---\n"
# Of a log, and of its older part.
LARGEST_BYTES = 8_000_000
LOOK_EVERY_S = 0.5
END_WITHIN_S = 5.0
# The unit of st_blocks.
BLOCK_BYTES = 512
# The stack traces of many ranks may follow the cause.
READ_BYTES = 2**18
LONGEST_LINE = 160


def log_of(folder: Path, rank: int = 0) -> Path:
    """Return the path of the log of one rank of the instance that has this folder."""
    return folder / (f"solver-{rank}.log" if rank else "solver.log")


def open_log(path: Path) -> BinaryIO:
    """Open the log for a process that is about to start. Raises SolverError."""
    if path.is_symlink():
        raise SolverError(f"the solver's log {path} is a link, which may lead out of the run; remove it")
    try:
        with path.open("a+b") as file:
            _rotate(path, file.fileno())
            file.write(MARK)
        return path.open("a+b", buffering=0)
    except OSError as error:
        raise SolverError(f"the solver's log {path} cannot be written ({error.strerror}); check that folder") from None


class LogLimit:
    """Until `close`, a thread empties each of these logs that is too large. `held` is the only one, if that is open."""

    def __init__(self, paths: Sequence[Path], held: BinaryIO | None = None) -> None:
        self._paths = paths
        self._held = held
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="solver log", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        for path in itertools.cycle(self._paths):
            if self._closed.wait(LOOK_EVERY_S):
                return
            # ValueError: the file was closed without us.
            with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as opened:
                fd = os.dup(self._held.fileno()) if self._held else os.open(path, os.O_RDWR | os.O_NOFOLLOW)
                opened.callback(os.close, fd)
                _rotate(path, fd)

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(END_WITHIN_S)


def _older(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


def _rotate(path: Path, fd: int) -> None:
    """If a log is too large, move its last part to the older file, and empty it. Its writer must append."""
    status = os.fstat(fd)
    # One that does not append leaves a hole.
    if min(status.st_size, status.st_blocks * BLOCK_BYTES) <= LARGEST_BYTES:
        return
    begin = status.st_size - LARGEST_BYTES
    # On a full disk, the newest lines matter more.
    with contextlib.suppress(OSError):
        _older(path).unlink(missing_ok=True)
        with _older(path).open("xb") as older:
            older.write(os.pread(fd, LARGEST_BYTES, begin))
            older.flush()
            # What the solver has written meanwhile. Only what comes between these two calls is lost.
            meanwhile = _read_end(fd, since=status.st_size)
            os.ftruncate(fd, 0)
            older.write(meanwhile)
            return
    os.ftruncate(fd, 0)


def _read_end(fd: int, since: int = 0) -> bytes:
    # The position in the file is shared with the solver.
    return os.pread(fd, READ_BYTES, max(os.fstat(fd).st_size - READ_BYTES, since))


def quoted(path: Path, held: BinaryIO | None = None, *, keeps_copy: bool = True) -> str:
    """Quote the cause of a crash in the latest start, or its last lines, as a clause to append to an error.

    The clause may be empty. A file that is `held` open is read even if the solver has removed it. If it `keeps_copy`,
    the end of a log in a temporary folder is saved for the user to read.
    """
    try:
        if held is None:
            with path.open("rb") as file:
                return quoted(path, file, keeps_copy=keeps_copy)
        end = _read_end(held.fileno())
    except OSError:
        return ""
    if MARK not in end and len(end) < READ_BYTES:
        with contextlib.suppress(OSError), _older(path).open("rb") as older:
            end = _read_end(older.fileno()) + end
    end = end.rpartition(MARK)[2]
    cause, last = cause_and_end([" ".join(printable(line).split()) for line in end.splitlines()])
    parts = {"says": cause, "ends with": last}
    clauses = [f'{verb} "{" | ".join(map(_shortened, lines))}"' for verb, lines in parts.items() if lines]
    return f"; {_lasting(path, end, keeps_copy)} {' and '.join(clauses)}" if clauses else ""


def _shortened(line: str) -> str:
    """Cut the middle out of a long line, since an assertion has its condition at the end, after paths and a
    signature.
    """
    half = LONGEST_LINE // 2
    return line if len(line) <= LONGEST_LINE else f"{line[:half]}...{line[-half:]}"


def _lasting(path: Path, end: bytes, keeps_copy: bool) -> str:
    """Return the name of a file that has the `end` of the log, also once a temporary folder is gone."""
    if not is_temporary(path.parent):
        return printable(os.fsencode(path))
    if not keeps_copy:
        return "its log"
    try:
        with tempfile.NamedTemporaryFile(prefix="gala-mpi-solver-", suffix=".log", delete=False) as copy:
            copy.write(end)
    except OSError:
        return "its log"
    return copy.name


def writers_in(folders: Collection[Path]) -> list[int]:
    """Return the processes of this node whose output goes into one of these folders, as that of an MPI solver does."""
    writers = []
    for pid in numbered("/proc"):
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/fd/1").readlink().parent in folders:
                writers.append(pid)
    return writers
