"""What is known of a rank, from one visit to its file to the next."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import numpy as np

from gala_mpi.diagnostics.watch.rank_file import Found
from gala_mpi.diagnostics.watch.view import ENDED, LOST, RUNNING, SILENT, STARTING, UNREADABLE, Rank
from gala_mpi.episode_means import Mean, RecentEpisodes

# A speed is that over so many seconds.
SPEED_OVER_S = 30.0
# A rank writes when its flush interval is over and it has a row; a file system may show it later.
LATE, LATE_S = 4, 30.0
# Half of what was written last may be there: so often in a row a file is damaged.
TRIES = 3


@dataclass
class KnownRank:
    """`touched` are the size and the time of its file when that was read, `failures` the visits since that failed."""

    found: Found | None = None
    touched: tuple[int, int] = (0, 0)
    failures: int = 0
    visited: bool = False
    state: str = STARTING
    means: list[Mean] = field(default_factory=list)
    provisional: bool = False
    _marks: deque[tuple[float, int]] = field(default_factory=deque)

    def note(self, found: Found, touched: tuple[int, int], recent: RecentEpisodes) -> None:
        """Take what a visit has found. `recent` is empty, and makes the means of its episodes."""
        for (*_, simulator, value), info in zip(found.episodes.tolist(), found.info, strict=False):
            recent.add(simulator, value, info)
        self.means, self.provisional = recent.means(), recent.provisional
        self.found, self.touched, self.failures = found, touched, 0
        for time_s, _, steps in found.counts.tolist():
            if not self._marks or steps > self._marks[-1][1]:
                self._marks.append((time_s, steps))
        while len(self._marks) > 2 and self._marks[-1][0] - self._marks[1][0] >= SPEED_OVER_S:
            self._marks.popleft()

    @property
    def time_s(self) -> float:
        """Training time of its last row."""
        return 0.0 if self.found is None else float(self.found.counts["time_s"].max(initial=self.found.begin_s))

    @property
    def steps(self) -> int:
        """Its agent steps, those before this start included."""
        return 0 if self.found is None else int(self.found.counts["agent_steps"].max(initial=self.found.begin_steps))

    @property
    def steps_per_s(self) -> float:
        """Its speed of late; NaN if it is not known."""
        if not self._marks or self._marks[-1][0] <= self._marks[0][0]:
            return math.nan
        (begin_s, before), (end_s, now) = self._marks[0], self._marks[-1]
        return (now - before) / (end_s - begin_s)

    def judge(self, silent_s: float, flush_s: float, lost_at_s: float, over: bool, killed: bool) -> str:
        """Its state now.

        Nothing was written to its file for `silent_s`, and another rank counted it as lost at `lost_at_s` of training.
        `over` and `killed` are of the run.
        """
        if self.failures >= TRIES:
            return UNREADABLE
        if self.found is None:
            return STARTING
        if self.found.closed:
            return ENDED
        if lost_at_s > self.time_s + flush_s or (over and not killed):
            return LOST
        between_rows_s = float(np.ptp(self.found.counts["time_s"][-2:])) if len(self.found.counts) else 0.0
        return SILENT if killed or silent_s > max(LATE_S, LATE * flush_s, LATE * between_rows_s) else RUNNING

    def shown(self, rank: int, distance: float) -> Rank:
        """Its line; `distance` is that to the mean of all ranks."""
        if self.found is None:
            return Rank(rank, self.state)
        last = self.found.updates[-1] if len(self.found.updates) else None
        return Rank(
            rank,
            self.state,
            steps_per_s=self.steps_per_s if self.state == RUNNING else math.nan,
            mean_return=self.means[0].value,
            staleness=math.nan if last is None else float(last["staleness"]),
            distance=distance,
            node=self.found.node,
        )
