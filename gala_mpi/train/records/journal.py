"""The journal of a rank: rows of its file that are made beside the loop, by any thread.

The recorder belongs to the loop, which writes with each update what has come here since. The launch forwards all
warnings here; `output.event` says which are more than that.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from gala_mpi.runs.late_warnings import MOST
from gala_mpi.runs.private_values import Redactor
from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.schema import text
from gala_mpi.warning_log import Entry


class Journal:
    """Rows that wait for a rank's metrics file.

    Args:
        rank: The rank that writes the file.
        clock: Returns the seconds of training.
        redact: Removes private values from the texts of events.
        store_late: Stores all warnings that came too late for the file. It may raise OSError.
    """

    def __init__(
        self,
        rank: int,
        clock: Callable[[], float],
        *,
        redact: Redactor | None = None,
        store_late: Callable[[list[str]], None] = lambda texts: None,
    ) -> None:
        self._rank = rank
        self._clock = clock
        self._redact = redact or Redactor()
        self._store_late = store_late
        self._update = 0
        self._waiting: deque[tuple[str, dict[str, Any]]] = deque()
        self._late: list[str] = []
        self._closed = False

    def add(self, table: str, **row: Any) -> None:
        """Add a row with the present time and update to a table."""
        self._waiting.append((table, {"time_s": self._clock(), "update": self._update, **row}))

    def log(self, kind: str, what: str, ranks: Sequence[int] | None = None) -> None:
        """Add an event, one of `schema.EVENTS`, for each of the `ranks` that it concerns. By default that is
        this rank.
        """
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

    def write(self, file: Recorder, update: int) -> None:
        """Move all rows to the file, and give later ones this `update`. The caller holds the state lock."""
        while self._waiting:
            table, row = self._waiting.popleft()
            file.append(table, **row)
        self._update = update

    def close(self, file: Recorder) -> None:
        """Move the last rows to the file."""
        self._closed = True
        self.write(file, self._update)
