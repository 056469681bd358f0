"""Looks at a run's folder again and again, and says how the run stands. Local.

Each look is bounded: it visits the files that were not visited for longest, until its time is spent. Of a file that has
changed the last rows of its tables are read, of another nothing. Times are those of training, or of the file system's
clock: that of this machine may be another.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from gala_mpi.diagnostics.watch import rank_file as reading
from gala_mpi.diagnostics.watch.consensus import distances
from gala_mpi.diagnostics.watch.course import Course
from gala_mpi.diagnostics.watch.events import Events
from gala_mpi.diagnostics.watch.known_rank import KnownRank
from gala_mpi.diagnostics.watch.view import LOOKING, LOST, RUNNING, SILENT, STARTING, UNREADABLE, View
from gala_mpi.episode_means import RecentEpisodes, coverage, pooled
from gala_mpi.errors import ConfigError, UsageError, reaching
from gala_mpi.runs.checkpoint import ranks_with_checkpoints
from gala_mpi.runs.lease import LEASE_FILE, WAIT_S, End, LeaseError, Pulse
from gala_mpi.runs.outcome import completed, counted_steps, state_at_end, steps_at_end
from gala_mpi.runs.reader import Rows
from gala_mpi.runs.run_folder import config_file, ranks_with_metrics, run_id_of, saved_config, stored_rank_file
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.environment import info_keys

RUN, KILLED = "RUN", "killed"
# Without a touch of the lease, of a run that was seen to go on.
KILLED_AFTER_S = 20.0
# Until each file was read once.
FIRST_S = 2.0
# A file system may take so many times as long as the work.
SLOWER = 5
# The returns, and the speed before the first look, are those of so many ranks, from the lowest on.
FOLLOWED = 4


def _budget(within_s: float) -> Callable[[], bool]:
    """Whether `within_s` seconds of this thread's work are spent, or SLOWER times as many have passed."""
    begin_s, work_s = time.monotonic(), time.thread_time()
    return lambda: time.thread_time() - work_s > within_s or time.monotonic() - begin_s > SLOWER * within_s


class Observer:
    """Whoever looks at the run in `folder`. Raises ConfigError if it is none."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._name = folder, folder.resolve().name
        run_id_of(folder, RUN)
        try:
            self._pulse = Pulse(folder)
        except LeaseError as error:
            raise ConfigError.because(RUN, f"{folder}: {error}") from error
        self._events = Events()
        with reaching(RUN, folder):
            self._begin(self._last_segment(0))
        for rank in ranks_with_metrics(folder, self._segment)[:1]:
            reading.refuse_newer(stored_rank_file(folder, rank, self._segment))

    def _begin(self, segment: int) -> None:
        """Begin with the files of a segment."""
        saved = saved_config(self._folder, RUN)
        # A first start writes its configuration a moment after it takes the folder, and before any rank's file.
        self._segment, self._config, self._configured = segment, saved or TrainConfig(), saved is not None
        self._ranks: dict[int, KnownRank] = {}
        self._turns: deque[int] = deque()
        self._past: deque[Iterator[tuple[Rows, Rows, int]]] = deque()
        self._returns, self._speeds = Course(), Course()
        # The file system's clock.
        self._now_ns = 0
        # Once this start is over: how, in words, and the steps that count.
        self._outcome: tuple[str, int | None] | None = None
        self._end = End()
        self._steps_before: int | None = None

    def _last_segment(self, known: int) -> int:
        last = known
        # A start that is refused takes its configuration with it.
        while last and not config_file(self._folder, last).exists():
            last -= 1
        if known and not config_file(self._folder, last).exists():
            # All of the folder is away, for a moment maybe.
            return known
        while config_file(self._folder, last + 1).exists():
            last += 1
        return last

    def look(self, within_s: float) -> View:
        """How the run stands, after `within_s` seconds of a core's work, or a file more; at first it may be FIRST_S."""
        # What cannot be read now may be there at the next look.
        with contextlib.suppress(ConfigError, OSError):
            if (segment := self._last_segment(self._segment)) != self._segment or not self._configured:
                self._begin(segment)
        state, over = self._state()
        self._find_ranks()
        all_seen = all(known.visited for known in self._ranks.values())
        spent = _budget(within_s if all_seen else max(within_s, FIRST_S))
        for _ in range(len(self._turns)):
            self._visit(self._turns[0])
            self._turns.rotate(-1)
            if spent():
                break
        # The first file that was read has told how many there are.
        self._find_ranks()
        while self._past:
            self._read_past()
            if spent():
                break
        self._judge(over, killed=state == KILLED)
        if state == RUNNING and not self._ranks:
            state = STARTING
        if self._steps_per_s and all(known.visited for known in self._ranks.values()):
            self._speeds.add([(self._time_s, self._steps_per_s)])
        return self._view(state, over)

    def _state(self) -> tuple[str, bool]:
        """How the run stands, in words, and whether it is over."""
        try:
            end, silent_s = self._pulse.look(self._segment)
        except LeaseError as error:
            return f"unknown: {error}", False
        killed = silent_s > (KILLED_AFTER_S if self._pulse.beats else WAIT_S)
        if end.ended or end.code is not None or killed:
            if self._outcome is None or end != self._end:
                self._end = end
                self._outcome = self._outcome_of(end)
            return self._outcome[0], True
        self._outcome = None
        if silent_s > WAIT_S:
            return f"silent for {silent_s:.0f} s", False
        return (RUNNING if self._pulse.beats else LOOKING), False

    def _outcome_of(self, end: End) -> tuple[str, int | None]:
        """The state and the steps that `status` gives for this end; no steps if only the metrics can tell them."""
        budget = self._config.run.total_steps
        state = KILLED
        steps = None
        if end.ended or end.code is not None:
            end = completed(end, self._folder, budget)
            state = state_at_end(end, self._folder, budget)
        with contextlib.suppress(UsageError, OSError):
            if end.steps is not None or ranks_with_checkpoints(self._folder):
                steps = steps_at_end(end, self._folder)
        return state, steps

    def _steps(self) -> int:
        """The steps of all ranks. Before a resume has written metrics, they are those that it will count."""
        if self._outcome is not None and self._outcome[1] is not None:
            return self._outcome[1]
        if self._ranks or not self._segment:
            return sum(known.steps for known in self._ranks.values())
        if self._steps_before is None:
            self._steps_before = 0
            with contextlib.suppress(UsageError, OSError):
                self._steps_before = counted_steps(self._folder)
        return self._steps_before

    def _find_ranks(self) -> None:
        """Take up ranks that were not known. Any rank's file tells how many there are."""
        size = next((known.found.size for known in self._ranks.values() if known.found is not None), 0)
        if size and len(self._ranks) == size:
            return
        for rank in range(size) or ranks_with_metrics(self._folder, self._segment):
            if rank not in self._ranks:
                self._ranks[rank] = KnownRank()
                self._turns.appendleft(rank)
                if rank < FOLLOWED:
                    self._past.append(reading.past(self._folder, rank, self._segment))

    def _visit(self, rank: int) -> None:
        """Read a rank's file, if it has changed."""
        known, path = self._ranks[rank], stored_rank_file(self._folder, rank, self._segment)
        known.visited = True
        try:
            about = path.stat()
            touched = about.st_size, about.st_mtime_ns
            if touched == known.touched and not known.failures:
                return
            simulators, keys = self._config.environment.simulators, info_keys(self._config.environment.log_info)
            recent = RecentEpisodes(simulators, len(self._ranks), keys)
            found = reading.look(path, simulators, recent.length, len(keys))
        except FileNotFoundError:
            return
        except reading.UNREADABLE:
            known.failures += 1
            return
        before = known.found
        known.note(found, touched, recent)
        self._now_ns = max(self._now_ns, about.st_mtime_ns)
        self._events.note_rows(before, found)
        if rank < FOLLOWED:
            # What was there at the first visit belongs to the past.
            since_s = math.inf if before is None else before.episodes["time_s"].max(initial=0)
            self._returns.add((time_s, value) for time_s, *_, value in found.episodes.tolist() if time_s > since_s)

    def _read_past(self) -> None:
        """Read the next part of what was written before the first look. Each rank stands for all."""
        part = next(self._past[0], None)
        if part is None:
            self._past.popleft()
            return
        updates, episodes, size = part
        self._returns.add(zip(episodes["time_s"].tolist(), episodes["episode_return"].tolist(), strict=True))
        times, steps = updates["time_s"], updates["agent_steps"]
        with np.errstate(divide="ignore", invalid="ignore"):
            speeds = np.diff(steps) / np.diff(times) * size
        self._speeds.add(zip(times[1:].tolist(), speeds.tolist(), strict=True))

    @property
    def _time_s(self) -> float:
        """Training time, as far as any rank has written."""
        return max((known.time_s for known in self._ranks.values()), default=0.0)

    @property
    def _steps_per_s(self) -> float:
        """The speed of all ranks that run; NaN until that of each is known."""
        return sum(known.steps_per_s for known in self._ranks.values() if known.state == RUNNING)

    def _judge(self, over: bool, killed: bool) -> None:
        """Say what state each rank is in, by its own file and by what others say of it."""
        with contextlib.suppress(OSError):
            self._now_ns = max(self._now_ns, (self._folder / LEASE_FILE).stat().st_mtime_ns)
        lost_at_s: dict[int, float] = {}
        for known in self._ranks.values():
            if known.found is not None:
                for row in known.found.neighbours[known.found.neighbours["lost"]]:
                    lost_at_s[int(row["rank"])] = max(lost_at_s.get(int(row["rank"]), 0.0), float(row["time_s"]))
        for rank, known in self._ranks.items():
            silent_s, flush_s = (self._now_ns - known.touched[1]) / 1e9, self._config.record.flush_every_s
            before, known.state = known.state, known.judge(silent_s, flush_s, lost_at_s.get(rank, 0.0), over, killed)
            # All else is told by the ranks themselves.
            if known.state != before and known.state in (SILENT, UNREADABLE):
                self._events.note(known.time_s, known.state, rank)

    def _view(self, state: str, over: bool) -> View:
        config, size = self._config, len(self._ranks)
        heard = [known for known in self._ranks.values() if known.means and known.state != LOST]
        returns = pooled(known.means[0] for known in heard)
        sketches = {
            rank: known.found.sketches for rank, known in self._ranks.items() if known.found and known.state != LOST
        }
        apart = distances(sketches, config.record.sketch_every_s)
        ranks = tuple(known.shown(rank, apart.get(rank, math.nan)) for rank, known in sorted(self._ranks.items()))
        there = f"{size:,} {'rank' if size == 1 else 'ranks'}" if size else "no rank has begun yet"
        starts = f", start {self._segment + 1}" if self._segment else ""
        task = f"{config.environment.env}, {there}, {config.exchange.exchange}{starts}"
        return View(
            name=self._name,
            task=task if self._configured else there,
            state=state,
            over=over,
            time_s=self._time_s,
            steps=self._steps(),
            total_steps=config.run.total_steps if self._configured else 0,
            steps_per_s=self._steps_per_s,
            mean_return=returns.value,
            episodes=returns.episodes,
            provisional=any(known.provisional for known in heard),
            ranks=ranks,
            stalest=self._stalest(),
            events=self._events.newest_last(),
            returns=self._returns.points(),
            speeds=self._speeds.points(),
            metrics=tuple(self._metrics(heard, returns.episodes)),
            until_s=min((known.found.until_s for known in self._ranks.values() if known.found), default=math.inf),
        )

    def _metrics(self, heard: list[KnownRank], episodes: int) -> Iterator[tuple[str, float, str]]:
        """The mean of each info key over the ranks' last episodes, and the return of their last evaluations."""
        all_found = [known.found for known in self._ranks.values() if known.found is not None]
        for place, key in enumerate(info_keys(self._config.environment.log_info), 1):
            if (mean := pooled(known.means[place] for known in heard)).episodes:
                yield key, mean.value, coverage(mean.episodes, episodes)
        if rewards := [value for found in all_found for value in found.rewards if math.isfinite(value)]:
            yield "reward per step", sum(rewards) / len(rewards), ""
        if returns := [float(value) for found in all_found for value in found.evaluations["mean_return"]]:
            yield "evaluation return", sum(returns) / len(returns), ""

    def _stalest(self) -> tuple[int, int, int] | None:
        """The edge with the oldest message, among ranks that run."""
        running = {rank: known.found for rank, known in self._ranks.items() if known.found and known.state == RUNNING}
        edges = (
            (int(row["staleness"]), int(row["rank"]), rank)
            for rank, found in running.items()
            for row in found.neighbours
            if int(row["rank"]) in running
        )
        staleness, source, target = max(edges, default=(0, -1, -1))
        return None if source < 0 else (source, target, staleness)
