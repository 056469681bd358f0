"""What a rank's file says of the rank now: the last rows of its tables, however long they are. Local."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from gala_mpi.errors import ConfigError
from gala_mpi.runs import reader
from gala_mpi.runs.growing_file import growing_file
from gala_mpi.runs.reader import NewerRunError, Rows, StoredTable, head_of, last_rows, predates
from gala_mpi.runs.run_folder import stored_rank_file

UNREADABLE = (*reader.UNREADABLE, reader.RunError)
# Rows of `updates` that the speed goes by, of `neighbours` that are looked through for the last ones, and of `events`.
TAIL, EDGES, EVENTS_AT_ONCE = 128, 512, 32
# Files are read one after another, and some ranks have drawn a sketch more than others by then.
SKETCHES = 4
# Places in a long table from which the past is read, and episodes at each.
PLACES, AT_EACH = 64, 8
# Simulators finish episodes unevenly. So this many times a rank's share of the mean return is read, and this many times
# more while a simulator lacks its own, until MOST_EPISODES are reached.
SPARE, MOST_EPISODES = 4, 20_000
WHEN = ("time_s", "update")
COUNTING = ("updates", "progress")


@dataclass(frozen=True)
class Found:
    """A rank as its file shows it. `begin_s` and `begin_steps` are what this start of the run went on from.

    The tables have the newest rows alone, oldest first; each may be empty.
    """

    size: int
    node: str
    begin_s: float
    begin_steps: int
    until_s: float
    """The training time at which the time limit ends this start; infinite without one."""
    closed: bool
    updates: Rows
    counts: Rows
    """Those of `updates` and of `progress`, with the steps."""
    episodes: Rows
    neighbours: Rows
    sketches: Rows
    events: Rows
    events_in_all: int
    info: list[dict[str, float]]
    """For each of `episodes`."""
    evaluations: Rows
    rewards: list[float]
    """The last reward per step, if the algorithm records it."""


def look(path: Path, simulators: int, share: int, info_keys: int) -> Found:
    """What the file says, with each simulator's last `share` episodes and so many info keys. Raises UNREADABLE."""
    with growing_file(path) as (file, closed):
        head = head_of(path, file)
        neighbours = _tail(file, "neighbours", ("rank", "staleness", "lost"), EDGES)
        events, events_in_all = last_rows(file, "events", (*WHEN, "kind", "rank", "text"), EVENTS_AT_ONCE)
        episodes, count = _last_episodes(file, simulators, share)
        info: dict[int, dict[str, float]] = {number: {} for number in range(count - len(episodes), count)}
        named = _tail(
            file,
            "episode_info",
            ("episode", "name", "value"),
            max(len(episodes), SPARE * simulators * share) * info_keys,
        )
        for *_, number, name, value in named.tolist():
            info.get(number, {})[name.decode(errors="replace")] = value
        scalars = _tail(file, "scalars", ("name", "value"), TAIL)
        return Found(
            size=head["size"],
            node=head["node"],
            begin_s=_before(head, "time_s"),
            begin_steps=int(_before(head, "agent_steps")),
            until_s=_before(head, "time_s") + _time_limit_s(head),
            closed=closed,
            updates=_tail(file, "updates", ("staleness",), 1),
            counts=_in_order([_tail(file, name, ("agent_steps",), TAIL) for name in COUNTING]),
            episodes=_written(episodes),
            neighbours=neighbours[neighbours["update"] == neighbours["update"].max(initial=0)],
            sketches=_tail(file, "sketches", ("sketch",), SKETCHES),
            events=events,
            events_in_all=events_in_all,
            info=list(info.values()),
            evaluations=last_rows(file, "evaluations", ("mean_return",), 1)[0],
            rewards=scalars["value"][scalars["name"] == b"reward_per_step"][-1:].tolist(),
        )


def refuse_newer(path: Path) -> None:
    """Raise ConfigError if the file has a newer format. Damage is left for `look` to report."""
    try:
        with growing_file(path) as (file, _):
            head_of(path, file)
    except NewerRunError as error:
        raise ConfigError.because("RUN", str(error)) from error
    except UNREADABLE:
        return


def past(folder: Path, rank: int, segment: int) -> Iterator[tuple[Rows, Rows, int]]:
    """Rows of `updates` and of `episodes` from all through the run, and its size then.

    Those of this start come first, then those of each before it, as far as training went on from there. Each part is
    read when it is asked for.
    """
    until_s = math.inf
    for number in range(segment, -1, -1):
        try:
            with growing_file(path := stored_rank_file(folder, rank, number)) as (file, _):
                found = [
                    _in_order([_spread(file, name, "agent_steps", 1) for name in COUNTING if not predates(file, name)]),
                    _spread(file, "episodes", "episode_return", AT_EACH),
                ]
                head = head_of(path, file)
        except UNREADABLE:
            continue
        updates, episodes = (rows[rows["time_s"] <= until_s] for rows in found)
        yield updates, episodes, head["size"]
        until_s = min(until_s, _before(head, "time_s"))


def _before(head: dict[str, Any], counter: str) -> float:
    """Seconds of training, or agent steps of the rank, before this start."""
    return float(head["resumed"][counter]) if head["resumed"] else 0.0


def _time_limit_s(head: dict[str, Any]) -> float:
    match head["config"]:
        case {"run": {"time_limit_s": int() | float() as limit_s}}:
            return limit_s
    return math.inf


def _last_episodes(file: h5py.File, simulators: int, share: int) -> tuple[Rows, int]:
    """Enough of the last episodes to hold each simulator's `share`, and the table's length."""
    wanted = SPARE * simulators * share
    while True:
        rows, count = last_rows(file, "episodes", (*WHEN, "env_index", "episode_return"), wanted)
        each = np.bincount(_written(rows)["env_index"] % simulators, minlength=simulators)
        if each.min() >= share or wanted >= min(count, MOST_EPISODES):
            return rows, count
        wanted = min(SPARE * wanted, MOST_EPISODES)


def _tail(file: h5py.File, name: str, columns: Sequence[str], count: int) -> Rows:
    return _written(last_rows(file, name, (*WHEN, *columns), count)[0])


def _spread(file: h5py.File, name: str, column: str, at_each: int) -> Rows:
    """Rows from PLACES places all through a table, and its last ones."""
    table = StoredTable(file, name)
    length = table.length
    begins = sorted({*range(0, length, max(length // PLACES, at_each)), max(length - at_each, 0)})
    return _written(np.concatenate([table.read((*WHEN, column), slice(at, at + at_each)) for at in begins]))


def _in_order(tables: Sequence[Rows]) -> Rows:
    """The first row of each count of steps: ranks flush whether a step has ended since or not."""
    rows = np.sort(np.concatenate([table for table in tables if len(table)] or tables[:1]), order="time_s")
    found: Rows = rows[np.unique(rows["agent_steps"], return_index=True)[1]]
    return found


def _written(rows: Rows) -> Rows:
    """Of a file that is being written the length may be known a little before the rows."""
    return rows[rows["update"] > 0]
