"""How many updates and steps each rank had done at which time, from the start of each segment to its end.

Rows of `updates` are unevenly spaced, and a rank may have one or none. So the segment's start is added before them.
After them comes the rank's last episode or its exit, if that is of a later update. Within long updates the rows of
`progress` count too, with a fraction of the update.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

import pandas as pd

from gala_analysis.runs import Run
from gala_mpi.runs.reader import RunError
from gala_mpi.runs.summary import Segment

# An exit is logged after waiting for other ranks. Unrecorded updates count as at most this much slower than the mean.
SLOWEST_TAIL = 2.0


class Count(NamedTuple):
    """A rank's counters at an instant."""

    time_s: float
    update: float
    agent_steps: float


def step_counts(run: Run, most: int) -> pd.DataFrame:
    """List `rank`, `segment` and the fields of Count, ascending in each file, from `most` rows of `updates` at most.

    Work that a resume discarded is included. A rank of which no progress is known has no rows.
    """
    whole, newest = (
        run.table(name, Count._fields, void=True, most=n) for name, n in (("updates", most), ("episodes", 1))
    )
    updates = _by_file(whole, within_updates(run, most, void=True))
    episodes = _by_file(newest)
    notes = run.table("events", ["time_s", "update", "kind"], void=True)
    exits = {(row.writer, row.segment): row for row in notes[notes["kind"] == "ended"].itertuples()}
    frames = []
    for segment in run.segments:
        for rank in segment.files:
            key = rank, segment.number
            start = _start(segment, rank)
            rows = updates.get(key)
            first, last = (start, start) if rows is None else (Count(*rows.iloc[0]), Count(*rows.iloc[-1]))
            ends = [Count(*episodes[key].iloc[-1])] if key in episodes else []
            if key in exits:
                ends += _exit(
                    run, segment, start, max([last, *ends]), time_s=exits[key].time_s, update=exits[key].update
                )
            tail = [end for end in ends if _follows(last, end)][-1:]
            if rows is not None or tail:
                head = [start] if rows is None or _follows(start, first) else []
                before, after = (pd.DataFrame(part) if part else None for part in (head, tail))
                frames.append(pd.concat([before, rows, after]).assign(rank=rank, segment=segment.number))
    empty = pd.DataFrame(columns=[*Count._fields, "rank", "segment"], dtype=float)
    return pd.concat(frames or [empty], ignore_index=True)


def within_updates(run: Run, most: int, void: bool = False) -> pd.DataFrame:
    """Select the rows of `progress` with new steps of an update under way. Their `update` has the fraction."""
    rows = run.table("progress", [*Count._fields, "share"], void=void, most=most)
    rows = rows[(rows["share"] > 0) & (rows["share"] < 1)].drop_duplicates(["rank", "segment", "agent_steps"])
    return rows.assign(update=rows["update"] - 1 + rows["share"]).drop(columns="share")


def _by_file(first: pd.DataFrame, *more: pd.DataFrame) -> dict[tuple[int, int], pd.DataFrame]:
    rows = pd.concat([first, *more]).sort_values("time_s", kind="stable") if any(map(len, more)) else first
    return {key: own[list(Count._fields)] for key, own in rows.groupby(["rank", "segment"])}


def _start(segment: Segment, rank: int) -> Count:
    return Count(*(float(getattr(segment.headers[rank].begin, name)) for name in Count._fields))


def _follows(earlier: Count, later: Count) -> bool:
    return all(before < after < math.inf for before, after in zip(earlier, later, strict=True))


def _exit(run: Run, segment: Segment, start: Count, known: Count, *, time_s: float, update: float) -> Iterator[Count]:
    """Estimate the counters at an exit, which logs no steps, unless the latest `known` ones are of the same update."""
    more = update - known.update
    done = known.update - start.update
    if more <= 0:
        return
    if done > 0:
        per_update = (known.agent_steps - start.agent_steps) / done
        time_s = min(time_s, known.time_s + SLOWEST_TAIL * more * (known.time_s - start.time_s) / done)
    else:
        try:
            per_update = run.number("rollout_steps", segment.number) * run.number("simulators", segment.number)
        except RunError:
            return
    yield Count(time_s, update, known.agent_steps + more * per_update)
