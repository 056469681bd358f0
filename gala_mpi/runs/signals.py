"""The file signals.json of a run: the names and units of its observations and actions, and its control period. Local.

Rank 0 writes it at each start, if the environment declares any of these.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format
from gala_mpi.signals import Signal, Signals

__all__ = ["SIGNALS_FILE", "Signal", "Signals", "compare_signals", "read_signals", "write_signals"]

SIGNALS_FILE = "signals.json"
# 2 adds `whole` and `ramp_from` to the actions.
FORMAT = 2
LARGEST_BYTES = 2**28


def read_signals(run: Path) -> Signals:
    """The run's signals; without names and period for a run without the file. Raises UsageError."""
    path = run / SIGNALS_FILE
    try:
        found = json.loads(read_file(path, LARGEST_BYTES))
        check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
        observations = tuple(Signal(one["name"], one["unit"]) for one in found["observations"])
        actions = tuple(
            Signal(one["name"], one["unit"], whole=one.get("whole", False), ramp_from=one.get("ramp_from"))
            for one in found["actions"]
        )
        return Signals(observations, actions, found["period_s"])
    except FileNotFoundError:
        return Signals()
    except (OSError, ValueError, LookupError, TypeError, OverflowError, RecursionError) as error:
        raise unreadable(run, first_line(error)) from error


def unreadable(run: Path, reason: str) -> UsageError:
    """The error of a file that is damaged, or does not fit the run's spaces."""
    remedy = "without that file the run opens, but has no names, units or control period"
    return UsageError(f"{run / SIGNALS_FILE} cannot be read ({reason}); {remedy}")


def compare_signals(own: Signals, run: Path, setting: str) -> list[str]:
    """Warnings on what the run's numbers meant otherwise, where both sides say. `setting` is what names the run.

    Raises ConfigError if the same signals have another order, which cannot be meant, and UsageError.
    """
    stored = read_signals(run)
    changes = []
    for side in ("observations", "actions"):
        here, there = getattr(own, side), getattr(stored, side)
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
    """Store them, in the place of those of an earlier start. Raises UsageError."""
    path = run / SIGNALS_FILE
    try:
        if signals == Signals():
            path.unlink(missing_ok=True)
        else:
            write_file(path, json.dumps({"format": FORMAT, **asdict(signals)}, indent=1).encode())
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {first_line(error)}") from error
