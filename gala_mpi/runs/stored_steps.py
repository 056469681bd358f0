"""The steps that are stored and count, for an algorithm that learns from a replay.

Such a run loses no step whose transition is on disk, however old its checkpoints are. Each step then counts towards the
budget, and so do the episodes, updates and training time that the metrics record up to it. A resume, `status`, `watch`
and a dry run all count by this module.
"""

from __future__ import annotations

import bisect
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import h5py
import numpy as np

from gala_mpi.runs.checkpoint import LARGEST_COUNT, LARGEST_SUM, Facts
from gala_mpi.runs.reader import RunError, StoredTable, predates, read_header, read_metrics_file
from gala_mpi.runs.run_folder import metrics_files, stored_rank_file
from gala_mpi.runs.summary import MOST_EPISODES
from gala_mpi.runs.transitions import StoredFile, examine, transition_files

# The tables whose rows give a rank's steps at an instant.
COUNTING = ("progress", "updates", "episodes")


@dataclass(frozen=True)
class Listing:
    """The run in `folder`: its files of transitions by segment and rank, and each such segment's number of ranks."""

    folder: Path
    paths: dict[tuple[int, int], Path]
    sizes: dict[int, int]

    @classmethod
    def of(cls, folder: Path) -> Listing:
        """List the folder. The metrics reveal a rank whose transitions were deleted."""
        paths = transition_files(folder)
        highest = dict(paths.keys())
        sizes = {segment: 1 + max([rank, *metrics_files(folder, segment)]) for segment, rank in highest.items()}
        return cls(folder, paths, sizes)


@dataclass(frozen=True)
class RankProgress:
    """How far the `stored_steps` of one segment have taken a rank.

    The other fields are from its metrics, and are 0 if those cannot be read: the segment's number of ranks, the steps
    that the rank began it with, and the update and training time of its last row whose steps are all stored.
    """

    stored_steps: int
    size: int = 0
    begin_steps: int = 0
    update: int = 0
    time_s: float = 0.0


@dataclass(frozen=True)
class StoredProgress:
    """The `steps` of all ranks, with those that the last start began with; and the `ranks` of the last `segment`.

    That is the last segment with transitions and metrics, or -1 if there is none.
    """

    steps: int = 0
    segment: int = -1
    ranks: tuple[RankProgress, ...] = ()


ForEachRank = Callable[[Callable[[int], RankProgress], int], list[RankProgress]]


def _one_by_one(read: Callable[[int], RankProgress], size: int) -> list[RankProgress]:
    return [read(rank) for rank in range(size)]


def stored_progress(
    listing: Listing,
    examine_file: Callable[[Path], StoredFile | None] = examine,
    for_each_rank: ForEachRank = _one_by_one,
) -> StoredProgress:
    """Find out how far the stored steps have taken a run. Raises UsageError for transitions of a newer format.

    An algorithm that learns from a replay loses no step whose transition is on disk, however old its checkpoints are.
    Each such step counts towards the budget, and so do the episodes, updates and training time that the metrics record
    up to it.

    A job may share out the reading through `for_each_rank`, which gets a function of the rank and the number of ranks.
    """
    progress = StoredProgress()
    steps = 0
    for segment, size in reversed(listing.sizes.items()):
        ranks = for_each_rank(partial(_of_rank, listing, examine_file, segment), size)
        steps += sum(rank.stored_steps for rank in ranks)
        if not progress.ranks and any(rank.size for rank in ranks):
            progress = StoredProgress(segment=segment, ranks=tuple(ranks))
        # Earlier segments are needed only if the metrics do not say what this one began with.
        if all(rank.size == size for rank in ranks):
            steps += sum(rank.begin_steps for rank in ranks)
            break
    return replace(progress, steps=steps)


def _of_rank(
    listing: Listing, examine_file: Callable[[Path], StoredFile | None], segment: int, rank: int
) -> RankProgress:
    transitions = listing.paths.get((segment, rank))
    stored = examine_file(transitions) if transitions else None
    stored_steps = stored.count + stored.skipped if stored else 0
    metrics = stored_rank_file(listing.folder, rank, segment)
    try:
        return read_metrics_file(metrics, partial(_read_progress, metrics, stored_steps))
    except RunError:
        return RankProgress(stored_steps)


def _read_progress(path: Path, stored_steps: int, file: h5py.File) -> RankProgress:
    header = read_header(path, file)
    begin_steps = header.begin.agent_steps
    update = header.begin.update
    time_s = header.begin.time_s
    for name in COUNTING:
        if not predates(file, name):
            table = StoredTable(file, name)
            if count := _rows_up_to(table, "agent_steps", begin_steps + stored_steps):
                (row,) = table.read(("time_s", "update"), slice(count - 1, count))
                update = max(update, int(row["update"]))
                time_s = max(time_s, float(row["time_s"]))
    if max(update, begin_steps, time_s) >= LARGEST_COUNT:
        raise ValueError("its counts are damaged")
    return RankProgress(stored_steps, header.size, begin_steps, update, time_s)


def _rows_up_to(table: StoredTable, column: str, limit: int) -> int:
    """Count the rows in which an ascending column is at most `limit`."""
    return bisect.bisect_right(
        range(table.length), limit, key=lambda row: table.read((column,), slice(row, row + 1))[column][0]
    )


def with_records_since(facts: Facts, folder: Path, segment: int, update: int) -> Facts:
    """Add to a checkpoint's metadata the episodes and sums that its rank has recorded since.

    Args:
        facts: The checkpoint's metadata.
        folder: The run's folder. Metrics that cannot be read are left out.
        segment: The last segment to read.
        update: The last update to count.
    """
    for number in range(facts.segment, segment + 1):
        with contextlib.suppress(RunError):
            facts = read_metrics_file(
                stored_rank_file(folder, facts.rank, number), partial(_read_records, facts, update)
            )
    return facts


def _read_records(facts: Facts, update: int, file: h5py.File) -> Facts:
    episodes = StoredTable(file, "episodes")
    first = _rows_up_to(episodes, "update", facts.update)
    end = max(_rows_up_to(episodes, "update", update), first)
    rows = episodes.read(("env_index", "episode_return"), slice(max(first, end - MOST_EPISODES), end))
    recent = [list(row) for row in rows[np.isfinite(rows["episode_return"])].tolist()]
    return replace(
        facts,
        episodes=facts.episodes + end - first,
        recent=facts.recent + recent,
        counters=_newer_sums(StoredTable(file, "updates"), facts.counters, facts.update, update),
        seconds=_newer_sums(StoredTable(file, "profile"), facts.seconds, facts.update, update, suffix="_s"),
    )


def _newer_sums(
    table: StoredTable, sums: dict[str, float], after: int, update: int, suffix: str = ""
) -> dict[str, float]:
    """Update `sums` from the table's last row between `after` and `update`. Their columns' names end in `suffix`."""
    count = _rows_up_to(table, "update", update)
    if count <= _rows_up_to(table, "update", after):
        return sums
    names = [name for name in sums if name + suffix in (table.dtype.names or ())]
    (row,) = table.read([name + suffix for name in names], slice(count - 1, count)).tolist()
    newer = zip(names, row, strict=True)
    return sums | {name: value for name, value in newer if math.isfinite(value) and abs(value) < LARGEST_SUM}
