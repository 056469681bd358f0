"""The file signals.json of a run: the names and units of its observations and actions, and its control period. Local.

Rank 0 writes it at each start, if the environment declares any of these.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from gala_mpi.errors import UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format
from gala_mpi.signals import Signal, Signals

__all__ = ["SIGNALS_FILE", "Signal", "Signals", "read_signals", "write_signals"]

SIGNALS_FILE = "signals.json"
FORMAT = 1
LARGEST_BYTES = 2**28


def read_signals(run: Path) -> Signals:
    """The run's signals; without names and period for a run without the file. Raises UsageError."""
    path = run / SIGNALS_FILE
    try:
        found = json.loads(read_file(path, LARGEST_BYTES))
        check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
        observations = tuple(Signal(one["name"], one["unit"]) for one in found["observations"])
        actions = tuple(Signal(one["name"], one["unit"]) for one in found["actions"])
        return Signals(observations, actions, found["period_s"])
    except FileNotFoundError:
        return Signals()
    except (OSError, ValueError, LookupError, TypeError, OverflowError, RecursionError) as error:
        raise unreadable(run, first_line(error)) from error


def unreadable(run: Path, reason: str) -> UsageError:
    """The error of a file that is damaged, or does not fit the run's spaces."""
    remedy = "without that file the run opens, but has no names, units or control period"
    return UsageError(f"{run / SIGNALS_FILE} cannot be read ({reason}); {remedy}")


def write_signals(run: Path, signals: Signals) -> None:
    """Store them, in the place of those of an earlier start. Raises UsageError."""
    path = run / SIGNALS_FILE
    try:
        if signals == Signals():
            path.unlink(missing_ok=True)
        else:
            write_file(path, json.dumps({"format": FORMAT, **asdict(signals)}, indent=1).encode())
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {first_line(error)}") from error
