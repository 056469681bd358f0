"""What is said while a run is read: to standard error, as results go to files and standard output."""

from __future__ import annotations

import sys
import time
from functools import cache

PATIENCE_S = 2.0


@cache
def warn(what: str) -> None:
    """Print a warning, each text only once."""
    print(f"warning: {what}", file=sys.stderr)


class Progress:
    """Shows on a terminal how much of some rows is read, if that takes longer than some seconds."""

    def __init__(self, what: str, rows: int) -> None:
        self._what = what
        self._rows = rows
        self._read = 0
        self._next_s = time.monotonic() + PATIENCE_S

    def read(self, rows: int) -> None:
        """Count further `rows` as read."""
        self._read += rows
        if self._rows and time.monotonic() > self._next_s and sys.stderr.isatty():
            self._next_s = time.monotonic() + 0.5
            share = min(self._read / self._rows, 1.0)
            # The last word on it is none: the line is cleared.
            print(
                f"\r\x1b[K{self._what}: {share:.0%}" if share < 0.99 else "\r\x1b[K",
                end="",
                file=sys.stderr,
                flush=True,
            )
