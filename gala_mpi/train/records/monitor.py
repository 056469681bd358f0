"""Progress of the whole run, shown by one rank: a live line on a terminal, plain lines elsewhere."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING

from rich.console import Console
from rich.live import Live
from rich.text import Text

from gala_mpi import output
from gala_mpi.episode_means import coverage
from gala_mpi.settings import RunConfig
from gala_mpi.train.records.pace import SpeedEstimate
from gala_mpi.units import count_of, legible, steps_of_budget

if TYPE_CHECKING:
    from gala_mpi.train.coordination.run_table import Overview

LIVE_EVERY_S = 0.5


class ProgressLine:
    """Shows the progress of the whole run: as a live line on a terminal, and as plain lines elsewhere.

    Args:
        run: The settings with the budget and the time limit.
        every_s: The seconds between two plain lines.
        begin_s: The instant of the monotonic clock at which this segment began.
        pace: Has the run's speed.
        note: Returns a further part of the line, or an empty text.
    """

    def __init__(
        self, run: RunConfig, every_s: float, begin_s: float, pace: SpeedEstimate, note: Callable[[], str] = str
    ) -> None:
        self._note = note
        self._pace = pace
        self._console = Console(file=output.stdout(), highlight=False)
        self._live = Live(console=self._console, auto_refresh=False) if _on_a_screen() else None
        self._every_s = LIVE_EVERY_S if self._live else every_s
        self._total_steps = run.total_steps
        self._time_limit_s = run.time_limit_s
        self._begin_s = begin_s
        now = time.monotonic()
        self._next_s = now + self._every_s
        if self._live:
            self._live.start()

    def due(self) -> bool:
        """Return whether the next line is to be shown."""
        return time.monotonic() >= self._next_s

    def show(self, overview: Overview) -> None:
        """Show a line."""
        now = time.monotonic()
        self._next_s = now + self._every_s
        line = self.line(overview, now)
        if self._live:
            self._live.update(Text(line, no_wrap=True, overflow="ellipsis"), refresh=True)
        else:
            output.say(line)

    def line(self, overview: Overview, now: float) -> str:
        """Format the line of progress."""
        steps = overview.agent_steps
        speed = self._pace.steps_per_s(now)
        parts = [
            f"{timedelta(seconds=round(now - self._begin_s))}",
            steps_of_budget(steps, self._total_steps),
            per_second(speed),
            returns_line(overview),
            *filter(None, [self._note()]),
            f"staleness {overview.staleness}",
            "finishing" if steps >= self._total_steps else f"{self._left(steps, speed, now)} left",
        ]
        return "  |  ".join(parts)

    def _left(self, steps: int, speed: float, now: float) -> str:
        seconds = (self._total_steps - steps) / speed if speed > 0 else float("inf")
        if self._time_limit_s is not None:
            seconds = min(seconds, max(self._time_limit_s - (now - self._begin_s), 0))
        return str(timedelta(seconds=round(seconds))) if seconds < 1e8 else "unknown time"

    def close(self, overview: Overview) -> None:
        """Leave the terminal as it was. The run's summary is printed elsewhere."""
        if self._live:
            self._live.stop()


def per_second(speed: float) -> str:
    """Format a speed in steps."""
    return f"{legible(speed)} steps/s"


def _on_a_screen() -> bool:
    """Return whether the output is a terminal that someone sees. Launchers hand out pseudo-terminals without a size."""
    stream = output.stdout()
    try:
        return stream.isatty() and os.get_terminal_size(stream.fileno()).columns > 0
    except OSError:
        return False  # it was closed meanwhile


def returns_line(overview: Overview) -> str:
    """Format the mean return and the means of the info keys."""
    if not overview.averaged:
        return "no episode yet"
    values = "".join(
        f", {key} {value:.4g}{coverage(overview.given[key], overview.averaged)}"
        for key, value in overview.values.items()
    )
    caveat = " (provisional)" if overview.provisional else ""
    mean = legible(overview.mean_return, 2, commas=False)
    return f"mean return {mean} over {count_of(overview.averaged, 'episode')}{caveat}{values}"
