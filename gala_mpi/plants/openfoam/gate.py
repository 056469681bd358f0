"""Holds a solver at the end of each period, with two named pipes in place of files that it writes anyway. Local.

At the end of a period the solver's first rank writes a line into `arrival`, and then one into `departure`. Only it
writes lines, and only we read. We shut a pipe by filling it, so that the solver's next write blocks. One of the two is
always shut, so the solver cannot pass a period's end however late we are:

1. The solver writes to `arrival`, and blocks at `departure`. We read its line, and its results.
2. We shut `arrival`, and empty `departure`. The solver writes there, and computes the next period.
3. We read that line, shut `departure`, and empty `arrival`.

A pipe is filled only after its line has been read, when the solver cannot write to it before it has passed the other.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
from collections.abc import Callable
from pathlib import Path

FILLER = b"\0"
LOOK_EVERY_MS = 50


class Gate:
    """Makes the two pipes. `is_running` says whether the solver lives. Raises OSError.

    Waits end with the solver. Their deadline is that of the simulator's step, --simulator-timeout-s.
    """

    def __init__(self, arrival: Path, departure: Path, is_running: Callable[[], bool]) -> None:
        with contextlib.ExitStack() as opened:
            self._arrival = opened.enter_context(contextlib.closing(Pipe(arrival, is_running)))
            self._departure = opened.enter_context(contextlib.closing(Pipe(departure, is_running)))
            self._departure.shut()
            self._opened = opened.pop_all()

    def wait(self) -> float | None:
        """The solver's time once it is held, or None if it has ended."""
        line = self._arrival.next_row()
        return float(line.split()[0]) if line else None

    def release(self) -> None:
        """Let a solver that is held compute the next period. `wait` must follow, which empties the arrival."""
        self._arrival.shut()
        self._departure.next_row()
        self._departure.shut()

    def close(self) -> None:
        """Close both pipes."""
        self._opened.close()


class Pipe:
    """A named pipe of one page. We hold both its ends, so that the solver can open it at any time."""

    def __init__(self, path: Path, is_running: Callable[[], bool]) -> None:
        os.mkfifo(path)
        self._fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        self._filling = FILLER * fcntl.fcntl(self._fd, fcntl.F_SETPIPE_SZ, 1)
        self._is_running = is_running
        self._poller = select.poll()
        self._poller.register(self._fd, select.POLLIN)

    def shut(self) -> None:
        """Fill it. It must be empty, unless the solver has died in the middle of a line."""
        with contextlib.suppress(BlockingIOError):
            os.write(self._fd, self._filling)

    def next_row(self) -> bytes:
        """Empty it, and read until a line that is no comment is complete. That is empty if the solver has ended."""
        received = b""
        while True:
            if self._poller.poll(LOOK_EVERY_MS):
                received += os.read(self._fd, len(self._filling)).replace(FILLER, b"")
                for line in received.split(b"\n")[:-1]:
                    if line.strip() and not line.startswith(b"#"):
                        return line
            elif not self._is_running():
                return b""

    def close(self) -> None:
        """Close it."""
        os.close(self._fd)
