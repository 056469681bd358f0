"""The journal of a rank: rows of its file that are made beside the loop, by any thread. Local.

The recorder belongs to the loop, which writes with each update what has come here since. Warnings come by themselves,
from wherever in the package they are logged; `output.event` says which are more than that.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from gala_mpi.storage.recorder import Recorder
from gala_mpi.storage.schema import text

PACKAGE = logging.getLogger("gala_mpi")


class Journal(logging.Handler):
    """Rows for `recorder`, the file of `rank`, whose training time was zero at `zero_s` of the monotonic clock.

    `update` is the one that it goes on from.
    """

    def __init__(self, recorder: Recorder, rank: int, zero_s: float, update: int = 0) -> None:
        super().__init__(logging.WARNING)
        self._recorder, self._rank, self._zero_s, self._update = recorder, rank, zero_s, update
        self._waiting: deque[tuple[str, dict[str, Any]]] = deque()
        PACKAGE.addHandler(self)

    def add(self, table: str, **row: Any) -> None:
        """Add a row of now to a table."""
        self._waiting.append((table, {"time_s": time.monotonic() - self._zero_s, "update": self._update, **row}))

    def log(self, kind: str, what: str, ranks: Sequence[int] | None = None) -> None:
        """Add an event, one of `schema.EVENTS`, to be found with each of `ranks`; None: with this one."""
        for rank in [self._rank] if ranks is None else ranks:
            self.add("events", kind=kind, rank=rank, text=text(what))

    def emit(self, record: logging.LogRecord) -> None:
        """Add what is logged."""
        self.log(getattr(record, "event", "warning"), record.getMessage(), getattr(record, "ranks", None))

    def write(self, update: int) -> None:
        """Give the recorder all rows; what comes from now on is after `update`. By the loop alone."""
        while self._waiting:
            table, row = self._waiting.popleft()
            self._recorder.append(table, **row)
        self._update = update

    def close(self) -> None:
        """Hear of no more warnings."""
        PACKAGE.removeHandler(self)
        super().close()
