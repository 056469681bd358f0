"""What an FMU logs and prints, kept in a file of its simulator's folder. Local.

Many FMUs bypass FMI's logger and print from C. The GNU C library lets a program assign to its variable `stdout`, so
that is pointed at the file during the FMU's calls. Python's own output does not pass through it, and stays where it is.
With another C library the messages stay on standard output.
"""

from __future__ import annotations

import ctypes
import functools
import os
import re
from pathlib import Path
from typing import Any

from gala_mpi.envs.instance import is_temporary
from gala_mpi.plants.plant import PlantFailedError
from gala_mpi.signals import printable
from gala_mpi.user_code import SimulatorError

LARGEST_BYTES = 2**20
QUOTED_BYTES = 2000
QUOTED_CHARACTERS = 200
OK = 0
FATAL = 4
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.fopen.restype = ctypes.c_void_p
_C_STDOUT = ctypes.c_void_p.in_dll(_LIBC, "stdout")
_ASSIGNABLE_STDOUT = _C_STDOUT if hasattr(_LIBC, "gnu_get_libc_version") else ctypes.c_void_p()


def log_message(*arguments: Any) -> None:
    """Log a complaint of FMI 2 or 3, whose last arguments are the status, the category and the message."""
    status, _, message = arguments[-3:]
    # An FMU without categories of errors logs everything, often each call.
    if status != OK:
        _LIBC.fputs((message or b"") + b"\n", _C_STDOUT)


@functools.cache
def fmi2_callbacks() -> Any:
    """The callbacks of FMI 2. FMPy's proxy, which formats messages, keeps one logger for the whole process."""
    from fmpy import fmi2

    callbacks = fmi2.fmi2CallbackFunctions()
    callbacks.logger = fmi2.fmi2CallbackLoggerTYPE(log_message)
    # The C library's own functions spare the FMU a call into Python for each allocation.
    callbacks.allocateMemory = ctypes.cast(_LIBC.calloc, fmi2.fmi2CallbackAllocateMemoryTYPE)
    callbacks.freeMemory = ctypes.cast(_LIBC.free, fmi2.fmi2CallbackFreeMemoryTYPE)
    if hasattr(fmi2, "addLoggerProxy"):
        fmi2.addLoggerProxy(ctypes.byref(callbacks))
    return callbacks


class IntegrationError(Exception):
    """The integrator of a model exchange has given up."""


class Messages:
    """The file at `path`, and the block within which the FMU is called. Raises OSError.

    A failed FMI call leaves the block as PlantFailedError, which quotes the FMU's last words. After a fatal status FMI
    allows no further call, so that is a SimulatorError.
    """

    def __init__(self, path: Path) -> None:
        from fmpy.fmi1 import FMICallException

        self.path = path
        self.failed = False
        """Whether a call has failed in this episode."""
        self.fatal = False
        self._failures = (FMICallException, IntegrationError)
        self._file = ctypes.c_void_p(_LIBC.fopen(os.fsencode(path), b"ae"))
        if not self._file:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
        # Without a buffer, the last words before a crash are in the file.
        _LIBC.setbuf(self._file, None)
        self._outer: int | None = None
        self._episode_start = 0
        self.begin_episode()

    def __enter__(self) -> None:
        self._outer = _ASSIGNABLE_STDOUT.value
        _ASSIGNABLE_STDOUT.value = self._file.value

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        _ASSIGNABLE_STDOUT.value = self._outer
        if error is not None and isinstance(error, self._failures):
            self.failed = True
            self.fatal = getattr(error, "status", None) == FATAL
            reason = f"{str(error).rstrip('.')}{self.last_words()}"
            if self.fatal:
                remedy = "if actions cause this, end such episodes earlier with fail_when"
                raise SimulatorError(f"{reason}; FMI allows no call after a fatal status: {remedy}") from None
            raise PlantFailedError(reason) from error

    def begin_episode(self) -> None:
        """Quote nothing older from now on, and empty the file if it has grown large."""
        descriptor = _LIBC.fileno(self._file)
        if os.fstat(descriptor).st_size > LARGEST_BYTES:
            os.ftruncate(descriptor, 0)
        self._episode_start = os.fstat(descriptor).st_size
        self.failed = False

    def last_words(self) -> str:
        """The end of this episode's messages as the end of a sentence, or the empty text."""
        _LIBC.fflush(self._file)
        try:
            with self.path.open("rb") as file:
                file.seek(max(self._episode_start, os.fstat(file.fileno()).st_size - QUOTED_BYTES))
                text = file.read(QUOTED_BYTES).decode(errors="replace")
        except OSError:
            return ""
        # OpenModelica sets its messages in columns.
        words = re.sub(r"[\s|]+", " ", text).strip()
        if len(words) > QUOTED_CHARACTERS:
            words = "..." + words[-QUOTED_CHARACTERS:].split(" ", 1)[-1]
        # A temporary folder is gone before the user can look into it.
        where = "" if is_temporary(self.path.parent) else f" (see {self.path})"
        return f" after '{printable(words)}'{where}" if words else ""

    def close(self) -> None:
        """Close the file."""
        _LIBC.fclose(self._file)
