"""Summaries of a run's metrics, for `status`, `watch`, the analysis and a resume: its starts, and each rank's state.

A rank's summary comes from the last rows of its tables, so it takes as long for a long run as for a short one.
"""

from __future__ import annotations

import contextlib
import math
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path

import h5py
import numpy as np

from gala_mpi.base.episode_means import Mean, RecentEpisodes
from gala_mpi.base.formats import LEASE_FORMAT, RUN_FORMAT, JsonFile, NewerFormatError
from gala_mpi.runs.checkpoint import LARGEST_COUNT
from gala_mpi.runs.lease import LEASE_FILE
from gala_mpi.runs.reader import (
    TRIES,
    DamagedError,
    Header,
    NewerRunError,
    Rows,
    RunError,
    StoredTable,
    last_rows,
    left_open,
    predates,
    read_header,
    read_metrics_file,
)
from gala_mpi.runs.run_folder import RUN_FILE, metrics_files, segments_with_metrics, stored_rank_file

# At most this many missing or damaged files are named.
NAMED = 20


@dataclass(frozen=True)
class Segment(Header):
    """One start of a run, with the header of its lowest rank.

    Attributes:
        number: It counts the run's starts from 0.
        files: The readable files of metrics, by rank.
        headers: The header of each of those files.
        damaged: The ranks whose files cannot be read.
    """

    number: int
    files: dict[int, Path]
    headers: dict[int, Header]
    damaged: frozenset[int]

    @property
    def nodes(self) -> dict[int, str]:
        """The name of each rank's node; empty if its file lacks that."""
        return {rank: header.node for rank, header in self.headers.items()}

    @property
    def core_count(self) -> int | None:
        """The number of cores that its ranks could use, on all nodes. None unless each rank's file names its own."""
        if len(self.headers) < self.size or not all(header.cores for header in self.headers.values()):
            return None
        return len({(header.node, core) for header in self.headers.values() for core in header.cores})

    @property
    def begin_s(self) -> float:
        """The training time at which it began."""
        return self.begin.time_s

    def resumed_update(self, rank: int) -> int | None:
        """Return the update of its own that a rank resumed from, after which its rows of earlier segments are void.

        It is 0 if the run began again without a checkpoint, and None in the first segment, and for a rank that took
        another's checkpoint.
        """
        if self.resumed is None:
            return None
        if self.resumed.time_s == 0:
            return 0
        updates = self.resumed.updates
        return updates[rank] if rank < len(updates) and updates[rank] < LARGEST_COUNT else None

    def saved_s(self, rank: int) -> float:
        """Return when a rank wrote the checkpoint that it resumed from, if it continued a rollout from it; else 0."""
        times_s = self.begin.times_s
        return times_s[rank] if rank < len(times_s) else 0.0


def read_segments(folder: Path, warn: Callable[[str], None]) -> list[Segment]:
    """Read the starts of a run, in order. Raises RunError if none can be read; `warn` names damaged files."""
    if not folder.is_dir():
        raise RunError(f"{folder}: is not a folder; expected the folder of a run")
    _refuse_newer_run(folder)
    segments: list[Segment] = []
    damaged: list[DamagedError] = []
    for number in segments_with_metrics(folder):
        files = metrics_files(folder, number)
        headers: dict[int, Header] = {}
        for rank, path in files.items():
            try:
                headers[rank] = read_metrics_file(path, partial(read_header, path))
            except DamagedError as error:
                damaged.append(error)
        if not headers:
            continue
        readable = {rank: files[rank] for rank in headers}
        unreadable = frozenset(files.keys() - headers.keys())
        first = vars(headers[min(headers)])
        segments.append(Segment(**first, number=number, files=readable, headers=headers, damaged=unreadable))
        run_id = segments[0].run_id
        for rank, header in headers.items():
            if header.run_id != run_id:
                reason = f"belongs to run {header.run_id}, others here to {run_id}; expected one run"
                raise RunError(f"{files[rank]}: {reason}")
    if not segments and not damaged:
        raise RunError(f"{folder}: no file rank-00000.h5 or the like; expected the folder of a run")
    if not segments:
        raise damaged[0]
    for error_of_file in damaged[:NAMED]:
        warn(str(error_of_file))
    return segments


def _refuse_newer_run(folder: Path) -> None:
    """Raise RunError if the run has a newer format. Metrics can be read without these two files."""
    for file in (JsonFile(RUN_FILE, dict, RUN_FORMAT), JsonFile(LEASE_FILE, dict, LEASE_FORMAT)):
        try:
            with contextlib.suppress(OSError):
                file.read_if_intact(folder)
        except NewerFormatError as error:
            raise NewerRunError(f"{folder / file.name}: {error}") from error


WHEN = ("time_s", "update")
STEP_TABLES = ("updates", "progress")
LAST_COUNTS = 128
LAST_EDGES = 512
# More than a rank records between its last checkpoint and its end.
LAST_EVENTS = 64
# Files are read one after another, and some ranks have drawn a sketch more than others by then.
LAST_SKETCHES = 4
# Simulators finish episodes unevenly. So SPARE times a rank's share of the mean's episodes is read. While a simulator
# has too few among them, that number is multiplied by SPARE again, up to MOST_EPISODES.
SPARE = 4
MOST_EPISODES = 20_000
# A long table is sampled at this many places.
SAMPLE_PLACES = 64
EPISODES_PER_PLACE = 8


@dataclass(frozen=True)
class RankSummary:
    """A rank in one segment, as its file shows it now. Tables have only the newest rows, the oldest first.

    Attributes:
        header: The file's attributes.
        closed: Whether the rank has closed the file.
        counts: Rows of `updates` and `progress`, one for each value of `agent_steps`.
        total_steps: The steps of all ranks as far as this one knew them; 0 if its version recorded none.
        staleness: The updates since its last mix; NaN before the first record.
        episodes: The episodes behind the `means`, and some earlier ones.
        means: The mean return, and then the mean of each info key.
        provisional: Whether some simulator has yet to finish an episode.
        neighbours: The rows of the last record.
        sketches: The sketches of the parameters.
        events: The last LAST_EVENTS events.
        event_count: The length of the table `events`.
        evaluation_return: The mean return of the last evaluation, if there was one.
        reward_per_step: The last value of that metric, if the algorithm records it.
    """

    header: Header
    closed: bool
    counts: Rows
    total_steps: int
    staleness: float
    episodes: Rows
    means: list[Mean]
    provisional: bool
    neighbours: Rows
    sketches: Rows
    events: Rows
    event_count: int
    evaluation_return: float | None
    reward_per_step: float | None

    @property
    def time_s(self) -> float:
        """The training time of the rank's last count."""
        return float(self.counts["time_s"].max(initial=self.header.begin.time_s))

    @property
    def steps(self) -> int:
        """The rank's agent steps, those before this segment included."""
        return int(self.counts["agent_steps"].max(initial=self.header.begin.agent_steps))

    @property
    def stopping_signal(self) -> int:
        """The number of the last signal that asked it to end, or 0."""
        name = dict(self.events[["kind", "text"]].tolist()).get(b"signal", b"").decode(errors="replace")
        return signal.Signals[name].value if name in signal.Signals.__members__ else 0

    def ended_at(self, update: int) -> bool:
        """Return whether the rank ended in order at this update, and did not diverge after its last checkpoint."""
        newest_first = reversed(self.events[["kind", "update"]].tolist())
        since_checkpoint = dict(takewhile(lambda event: event[0] != b"checkpoint", newest_first))
        return self.closed and since_checkpoint.get(b"ended") == update and b"diverged" not in since_checkpoint


def summarise_rank(
    path: Path, *, simulators: int = 1, info_keys: Sequence[str] = (), tries: int = TRIES
) -> RankSummary:
    """Read a rank's summary. Raises RunError and OSError.

    Args:
        path: The rank's file of metrics.
        simulators: The number of its simulators, which count alike in the means.
        info_keys: The keys of the environment's info to average.
        tries: How often to read a growing file before it counts as damaged.
    """
    # Check this before reading, so that a summary that is marked as closed has all rows.
    closed = path.is_file() and not left_open(path)

    def summarise(file: h5py.File) -> RankSummary:
        header = read_header(path, file)
        recent = RecentEpisodes(simulators, header.size, info_keys)
        episodes = _read_recent_episodes(file, recent, simulators, len(info_keys))
        neighbours = _tail(file, "neighbours", ("rank", "staleness", "lost"), LAST_EDGES)
        events, event_count = last_rows(file, "events", (*WHEN, "kind", "rank", "text"), LAST_EVENTS)
        scalars = _tail(file, "scalars", ("name", "value"), LAST_COUNTS)
        staleness = _last(_tail(file, "updates", ("staleness",), 1)["staleness"])
        return RankSummary(
            header=header,
            closed=closed,
            counts=_distinct_counts([_tail(file, name, ("agent_steps",), LAST_COUNTS) for name in STEP_TABLES]),
            total_steps=int(last_rows(file, "progress", ("total_steps",), 2)[0]["total_steps"].max(initial=0)),
            staleness=math.nan if staleness is None else staleness,
            episodes=episodes,
            means=recent.means(),
            provisional=recent.provisional,
            neighbours=neighbours[neighbours["update"] == neighbours["update"].max(initial=0)],
            sketches=_tail(file, "sketches", ("sketch",), LAST_SKETCHES),
            events=events,
            event_count=event_count,
            evaluation_return=_last(last_rows(file, "evaluations", ("mean_return",), 1)[0]["mean_return"]),
            reward_per_step=_last(scalars["value"][scalars["name"] == b"reward_per_step"]),
        )

    return read_metrics_file(path, summarise, tries)


def summarise_ranks(folder: Path, segment: int) -> Iterator[RankSummary]:
    """Yield the summary of each rank of a segment whose file can be read, in the order of the ranks."""
    for path in metrics_files(folder, segment).values():
        with contextlib.suppress(RunError, OSError):
            yield summarise_rank(path)


def sample_history(folder: Path, rank: int, segment: int) -> Iterator[tuple[Rows, Rows, int]]:
    """Yield a sample of a rank's whole history, by segment: its step counts, its episodes, and the number of ranks.

    Those of `segment` come first, then those of each earlier one, as far as training was resumed from there. A file is
    read when its turn comes, and left out if it is damaged.
    """
    until_s = math.inf
    for number in range(segment, -1, -1):
        try:
            header, counts, episodes = _sample_file(stored_rank_file(folder, rank, number))
        except (RunError, OSError):
            continue
        yield counts[counts["time_s"] <= until_s], episodes[episodes["time_s"] <= until_s], header.size
        until_s = min(until_s, header.begin.time_s)


def _sample_file(path: Path) -> tuple[Header, Rows, Rows]:
    def sample(file: h5py.File) -> tuple[Header, Rows, Rows]:
        counts = [_sample(file, name, "agent_steps", 1) for name in STEP_TABLES if not predates(file, name)]
        episodes = _sample(file, "episodes", "episode_return", EPISODES_PER_PLACE)
        return read_header(path, file), _distinct_counts(counts), episodes

    return read_metrics_file(path, sample, tries=1)


def _sample(file: h5py.File, name: str, column: str, per_place: int) -> Rows:
    """Read rows from SAMPLE_PLACES places all through a table, and its last ones."""
    table = StoredTable(file, name)
    step = max(table.length // SAMPLE_PLACES, per_place)
    begins = sorted({*range(0, table.length, step), max(table.length - per_place, 0)})
    return _written(np.concatenate([table.read((*WHEN, column), slice(at, at + per_place)) for at in begins]))


def _read_recent_episodes(file: h5py.File, recent: RecentEpisodes, simulators: int, key_count: int) -> Rows:
    """Add enough of the last episodes to `recent` for each simulator to have its share, and return their rows."""
    least = wanted = SPARE * simulators * recent.length
    while True:
        rows, count = last_rows(file, "episodes", (*WHEN, "env_index", "episode_return"), wanted)
        per_simulator = np.bincount(_written(rows)["env_index"] % simulators, minlength=simulators)
        if per_simulator.min() >= recent.length or wanted >= min(count, MOST_EPISODES):
            break
        wanted = min(SPARE * wanted, MOST_EPISODES)
    infos: dict[int, dict[str, float]] = {number: {} for number in range(count - len(rows), count)}
    if key_count:
        values = _tail(file, "episode_info", ("episode", "name", "value"), max(len(rows), least) * key_count)
        for *_, number, name, value in values.tolist():
            infos.get(number, {})[name.decode(errors="replace")] = value
    episodes = _written(rows)
    for (*_, simulator, episode_return), info in zip(episodes.tolist(), infos.values(), strict=False):
        recent.add(simulator, episode_return, info)
    return episodes


def _tail(file: h5py.File, name: str, columns: Sequence[str], count: int) -> Rows:
    return _written(last_rows(file, name, (*WHEN, *columns), count)[0])


def _last(values: Rows) -> float | None:
    return float(values[-1]) if len(values) else None


def _distinct_counts(tables: Sequence[Rows]) -> Rows:
    """Keep the first row of each count of steps: ranks flush whether a step has ended since or not."""
    rows = np.sort(np.concatenate([table for table in tables if len(table)] or tables[:1]), order="time_s")
    firsts: Rows = rows[np.unique(rows["agent_steps"], return_index=True)[1]]
    return firsts


def _written(rows: Rows) -> Rows:
    """Drop rows of zeros: the length of a growing table may be known a little before its rows."""
    return rows[rows["update"] > 0]
