"""The file signals.json of a run: the names and units of its observations and actions, and its control period."""

from __future__ import annotations

import math
from collections import Counter
from pathlib import Path

from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.files import first_line
from gala_mpi.formats import JsonFile
from gala_mpi.signals import Signals

SIGNALS_FILE = "signals.json"
# Format 2 adds `whole` and `ramp_from` to the actions.
_SIGNALS = JsonFile(SIGNALS_FILE, Signals, format=2, largest_bytes=2**28)


def read_signals(run: Path) -> Signals:
    """Read the run's signals. Without the file, they have no names and no period. Raises UsageError."""
    try:
        return _SIGNALS.read(run) or Signals()
    except (OSError, ValueError) as error:
        raise unreadable(run, first_line(error)) from error


def unreadable(run: Path, reason: str) -> UsageError:
    """Make the error for a file of signals that is damaged, or does not fit the run's spaces."""
    hint = "without that file the run opens, but has no names, units or control period"
    return UsageError(f"{run / SIGNALS_FILE} cannot be read ({reason}); {hint}")


def compare_signals(own: Signals, run: Path, setting: str) -> list[str]:
    """Return a warning for each difference between these signals and the run's, where both sides name them.

    `setting` is the option that names the run. Raises UsageError, and ConfigError if the same signals have another
    order, which cannot be meant.
    """
    stored = read_signals(run)
    changes = []
    for side in ("observations", "actions"):
        here = getattr(own, side)
        there = getattr(stored, side)
        pairs = [(one, other) for one, other in zip(here, there, strict=False) if one != other]
        if not pairs:
            continue
        change = f"the {side} have {pairs[0][0].label} where {run} has {pairs[0][1].label}"
        if Counter(here) == Counter(there):
            raise ConfigError.because(setting, f"{change}; list them in that run's order")
        changes.append(change)
    if own.period_s and stored.period_s and not math.isclose(own.period_s, stored.period_s):
        changes.append(f"the control period is {own.period_s:g} s, but {stored.period_s:g} s in {run}")
    return [f"--{setting.replace('_', '-')}: {change}, so what it has learned may not hold here" for change in changes]


def write_signals(run: Path, signals: Signals) -> None:
    """Store the signals in place of those of an earlier start. Rank 0 does so at each start. Raises UsageError."""
    path = run / SIGNALS_FILE
    try:
        if signals == Signals():
            path.unlink(missing_ok=True)
        else:
            _SIGNALS.write(run, signals)
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {first_line(error)}") from error
