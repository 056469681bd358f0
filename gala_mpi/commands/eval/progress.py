"""Deadlines for the simulators of an evaluation, and a word now and then on how far it is. Local."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence

from gala_mpi import output
from gala_mpi.commands.eval.shares import Series
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog

PROGRESS_EVERY_S = 10.0


def starting(watchdog: Watchdog, timeout_s: float) -> contextlib.AbstractContextManager[object]:
    """The deadline for making simulators whose calls may take `timeout_s`."""
    limit_s = IMPORTS_WITHIN_S + timeout_s
    complaint = f"a simulator has not started within {limit_s:g} s (the run's --simulator-timeout-s)"
    return watchdog.limit(limit_s, complaint, renewed=True)


class Progress:
    """Watches a rank's passes over its share of the episodes. If it `speaks`, it prints how far they are."""

    def __init__(self, watchdog: Watchdog, timeout_s: float, *, speaks: bool) -> None:
        self._watchdog = watchdog
        self._timeout_s = timeout_s
        self._speaks = speaks
        self._next_s = time.monotonic() + PROGRESS_EVERY_S
        self.begin([])

    def begin(self, share: Sequence[Series], prefix: str = "") -> None:
        """Start a pass, whose messages begin with `prefix`. The caller counts the episodes that it has `played`."""
        self._episodes = sum(len(places) for series in share for _, places in series.rounds)
        self._prefix = prefix
        self.played = 0

    def starting(self) -> contextlib.AbstractContextManager[object]:
        """Around the making of simulators."""
        return starting(self._watchdog, self._timeout_s)

    @contextlib.contextmanager
    def step(self, steps: int) -> Iterator[None]:
        """Around each step, which follows so many of its episode: each simulator's call must end."""
        if self._speaks and time.monotonic() > self._next_s:
            self._next_s = time.monotonic() + PROGRESS_EVERY_S
            done = (
                f"this process has played {self.played:,} of its {self._episodes:,} episodes, any baselines' included"
            )
            rest = f"; {steps:,} steps into the next" if self.played < self._episodes else ""
            output.complain(f"{self._prefix}{done}{rest}")
        complaint = f"a simulator: no answer within {self._timeout_s:g} s (the run's --simulator-timeout-s)"
        with self._watchdog.limit(self._timeout_s, self._prefix + complaint, renewed=True):
            yield
