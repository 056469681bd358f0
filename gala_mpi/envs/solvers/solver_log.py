"""The log of a solver, in its instance's folder, and the end of it that an error quotes. Local.

Restarts and resumes append to the file. Each begins with a mark, so that no error quotes an earlier process.
"""

from __future__ import annotations

import os
import re
import tempfile
from pathlib import Path
from typing import BinaryIO

from gala_mpi.envs.instance import is_temporary
from gala_mpi.envs.solvers.solver_protocol import SolverError, printable

# gala_solver_mpi.c writes the same.
MARK = b"--- gala-mpi: the solver starts ---\n"
READ_BYTES, QUOTED_LINES, LONGEST_LINE = 2**16, 4, 160
# gfortran and the sanitizers print the cause first, and then many of these.
FRAME = re.compile(r"#\d+ 0x[0-9a-fA-F]+ |at \S+:\d+$")


def log_of(folder: Path, rank: int = 0) -> Path:
    """The log of one rank of the instance that has this folder."""
    return folder / (f"solver-{rank}.log" if rank else "solver.log")


def open_log(path: Path) -> BinaryIO:
    """The file for a process that is about to start. Raises SolverError."""
    if path.is_symlink():
        raise SolverError(f"the solver's log {path} is a link, which may lead out of the run; remove it")
    try:
        with path.open("ab") as file:
            file.write(MARK)
        return path.open("a+b", buffering=0)
    except OSError as error:
        raise SolverError(f"the solver's log {path} cannot be written ({error.strerror}); check that folder") from None


def quoted(path: Path, held: BinaryIO | None = None) -> str:
    """The last lines of the latest start, as a clause to append to an error; empty if there are none.

    A file that is `held` open is read even if the solver has removed it.
    """
    try:
        if held is None:
            with path.open("rb") as file:
                return quoted(path, file)
        # The position in the file is shared with the solver.
        end = os.pread(held.fileno(), READ_BYTES, max(os.fstat(held.fileno()).st_size - READ_BYTES, 0))
    except OSError:
        return ""
    end = end.rpartition(MARK)[2]
    lines = [" ".join(printable(line).split()) for line in end.splitlines()]
    lines = [line for line in lines if line and not FRAME.match(line)][-QUOTED_LINES:]
    if not lines:
        return ""
    shown = " | ".join(line if len(line) <= LONGEST_LINE else f"{line[:LONGEST_LINE]}..." for line in lines)
    return f'; {_lasting(path, end)} ends with "{shown}"'


def _lasting(path: Path, end: bytes) -> str:
    """The name of a file that has the `end` of the log, also once a temporary folder is gone."""
    if not is_temporary(path.parent):
        return printable(os.fsencode(path))
    try:
        with tempfile.NamedTemporaryFile(prefix="gala-mpi-solver-", suffix=".log", delete=False) as copy:
            copy.write(end)
    except OSError:
        return "its log"
    return copy.name
