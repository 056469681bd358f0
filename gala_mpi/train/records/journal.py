"""The journal of a rank: rows of its file that are made beside the loop, by any thread.

The recorder belongs to the loop, which writes with each update what has come here since. The launch forwards all
warnings here; `output.event` says which are more than that.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from gala_mpi.runs.late_warnings import MOST
from gala_mpi.runs.private_values import Redactor
from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.schema import text
from gala_mpi.warning_log import Entry


class Journal:
    """Rows for a rank's file.

    Args:
        recorder: The file.
        rank: The rank that writes it.
        zero_s: The instant of the monotonic clock at which training time is zero.
        update: The update from which the rank resumes.
        redact: Removes private values from the texts of events.
        store_late: Stores all warnings that came too late for the file. It may raise OSError.
    """

    def __init__(
        self,
        recorder: Recorder,
        rank: int,
        zero_s: float,
        update: int = 0,
        *,
        redact: Redactor | None = None,
        store_late: Callable[[list[str]], None] = lambda texts: None,
    ) -> None:
        self._recorder, self._rank, self._zero_s, self._update = recorder, rank, zero_s, update
        self._redact = redact or Redactor()
        self._store_late = store_late
        self._waiting: deque[tuple[str, dict[str, Any]]] = deque()
        self._late: list[str] = []
        self._closed = False

    def add(self, table: str, **row: Any) -> None:
        """Add a row of now to a table."""
        self._waiting.append((table, {"time_s": time.monotonic() - self._zero_s, "update": self._update, **row}))

    def log(self, kind: str, what: str, ranks: Sequence[int] | None = None) -> None:
        """Add an event, one of `schema.EVENTS`, to be found with each of `ranks`; None: with this one."""
        stored = text(self._redact(what))
        for rank in [self._rank] if ranks is None else ranks:
            self.add("events", kind=kind, rank=rank, text=stored)

    def warn(self, entry: Entry) -> None:
        """Add a warning as an event, or once the file is closed store it beside that."""
        if not self._closed:
            self.log(entry.kind, entry.text, entry.ranks)
            return
        stored = text(self._redact(entry.text)).decode()
        if stored not in self._late and len(self._late) < MOST:
            self._late.append(stored)
            # The warning has been printed, and may be that the folder cannot be written.
            with contextlib.suppress(OSError):
                self._store_late(self._late)

    def write(self, update: int) -> None:
        """Give the recorder all rows; what comes from now on is after `update`. By the loop alone."""
        while self._waiting:
            table, row = self._waiting.popleft()
            self._recorder.append(table, **row)
        self._update = update

    def close(self) -> None:
        """Give the recorder its last rows."""
        self._closed = True
        self.write(self._update)
