"""What is shown of a run: made by `observer`, drawn by `screen`, `lines` and nobody else."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import timedelta

from gala_mpi.diagnostics.watch.course import Numbers
from gala_mpi.units import count_of, legible, spans

# The states of a rank.
RUNNING = "running"
SILENT = "silent"
LOST = "lost"
ENDED = "ended"
STARTING = "starting"
UNREADABLE = "unreadable"
# The state of a run until it is known whether it is running.
LOOKING = "looking"


@dataclass(frozen=True)
class RankView:
    """A rank now. Numbers that are not known are NaN.

    `staleness` is that of its oldest neighbour, in updates, `distance` that of its parameters to the mean of all ranks.
    """

    rank: int
    state: str
    steps_per_s: float = math.nan
    mean_return: float = math.nan
    staleness: float = math.nan
    distance: float = math.nan
    node: str = ""


@dataclass(frozen=True)
class Event:
    """What happened to some ranks at an instant of training; `detail` says more."""

    time_s: float
    kind: str
    ranks: tuple[int, ...]
    detail: str = ""

    @property
    def text(self) -> str:
        """The event in words."""
        return f"{self.kind}: {spans(self.ranks)}" + (f", {self.detail}" if self.detail else "")


@dataclass(frozen=True)
class View:
    """A run now. `over` says that nothing more is to come. `returns` and `speeds` are points (n, 2) over time."""

    name: str
    task: str
    state: str
    over: bool
    time_s: float
    steps: int
    total_steps: int
    steps_per_s: float
    mean_return: float
    episodes: int
    ranks: tuple[RankView, ...]
    stalest: tuple[int, int, int] | None
    """Sender, receiver and staleness in updates of the edge whose last message is the oldest."""
    events: tuple[Event, ...]
    """The newest last."""
    returns: Numbers
    speeds: Numbers
    metrics: tuple[tuple[str, float, str], ...] = ()
    """Names, recent means and coverage of the user's own metrics."""
    provisional: bool = False
    until_s: float = math.inf
    """The training time at which the time limit ends this start."""

    @property
    def episodes_text(self) -> str:
        """What the mean return covers."""
        return f"{count_of(self.episodes, 'episode')}{' (provisional)' * self.provisional}"

    @property
    def metrics_text(self) -> str:
        """The user's metrics in words; empty without any."""
        return ", ".join(f"{name} {value:.4g}{covered}" for name, value, covered in self.metrics)

    @property
    def known(self) -> bool:
        """Whether it is known by now if the run is running."""
        return self.state != LOOKING

    @property
    def left_s(self) -> float:
        """Seconds until all steps are taken, at this speed, or until the time limit."""
        needed_s = (self.total_steps - self.steps) / self.steps_per_s if self.steps_per_s > 0 else math.inf
        return max(min(needed_s, self.until_s - self.time_s), 0)

    @property
    def left_text(self) -> str:
        """The time left. Past the budget it is not known, since ranks finish their updates."""
        return "finishing" if self.steps >= self.total_steps else f"{clock(self.left_s)} left"


def number(value: float, digits: int = 0) -> str:
    """Format a number for people, or a dash if it is not known."""
    return legible(value, digits) if math.isfinite(value) else "-"


def clock(seconds: float) -> str:
    """Format hours, minutes and seconds, or a dash if they are not known."""
    return str(timedelta(seconds=round(seconds))) if 0 <= seconds < 1e9 else "-"
