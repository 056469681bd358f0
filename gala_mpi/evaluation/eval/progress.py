"""Deadlines for the simulators of an evaluation, and a word now and then on how far it is. Local."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from gala_mpi import output
from gala_mpi.evaluation.evaluator import Case, Monitor
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog

PROGRESS_EVERY_S = 10.0


class Progress(Monitor):
    """Gives each call of a simulator `timeout_s`. On the logging rank it prints how far the episodes are."""

    def __init__(self, watchdog: Watchdog, timeout_s: float, *, is_logging_rank: bool) -> None:
        self._watchdog = watchdog
        self._timeout_s = timeout_s
        self._is_logging_rank = is_logging_rank
        self._next_s = time.monotonic() + PROGRESS_EVERY_S
        self._prefix = ""
        self._episodes = 0
        self._played = 0

    def begin_case(self, case: Case, episodes: int) -> None:
        """Count from zero."""
        self._prefix = case.prefix
        self._episodes = episodes
        self._played = 0

    def end_round(self, episodes: int) -> None:
        """Count the episodes."""
        self._played += episodes

    def around_start(self) -> contextlib.AbstractContextManager[object]:
        """Return the deadline for making simulators."""
        limit_s = IMPORTS_WITHIN_S + self._timeout_s
        complaint = f"a simulator has not started within {limit_s:g} s (the run's --simulator-timeout-s)"
        return self._watchdog.limit(limit_s, complaint, renewed=True)

    @contextlib.contextmanager
    def around_call(self, steps: int) -> Iterator[None]:
        """Set the deadline of a call, which follows `steps` others of its round."""
        if self._is_logging_rank and time.monotonic() > self._next_s:
            self._next_s = time.monotonic() + PROGRESS_EVERY_S
            done = (
                f"this process has played {self._played:,} of its {self._episodes:,} episodes, any baselines' included"
            )
            rest = f"; {steps:,} steps into the next" if self._played < self._episodes else ""
            output.complain(f"{self._prefix}{done}{rest}")
        complaint = f"a simulator: no answer within {self._timeout_s:g} s (the run's --simulator-timeout-s)"
        with self._watchdog.limit(self._timeout_s, self._prefix + complaint, renewed=True):
            yield
