"""What a rank's file says of the rank now: the last rows of its tables, however long they are. Local."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import numpy.typing as npt
from h5py import h5d, h5s

from gala_mpi.config.migration import NewerFormatError, check_format
from gala_mpi.errors import ConfigError
from gala_mpi.storage.growing_file import growing_file
from gala_mpi.storage.run_folder import stored_rank_file
from gala_mpi.storage.schema import SCHEMA_VERSION

Rows = npt.NDArray[Any]
# What a file that is damaged, or half written, makes h5py raise.
UNREADABLE = (OSError, ValueError, RuntimeError, KeyError, TypeError, AttributeError, RecursionError, OverflowError)
# Rows of `updates` that the speed goes by, of `neighbours` that are looked through for the last ones, and of `events`.
TAIL, EDGES, EVENTS_AT_ONCE = 128, 512, 32
# Files are read one after another, and some ranks have drawn a sketch more than others by then.
SKETCHES = 4
# Places in a long table from which the past is read, and games at each.
PLACES, AT_EACH = 64, 8
# The columns that are read, with our own types: HDF5 finds them by their names.
UPDATES = np.dtype(
    [("time_s", "f8"), ("update", "i8"), ("agent_steps", "i8"), ("divergences", "i8"), ("staleness", "i8")]
)
EPISODES = np.dtype([("time_s", "f8"), ("update", "i8"), ("episode_return", "f8")])
NEIGHBOURS = np.dtype([("time_s", "f8"), ("update", "i8"), ("rank", "i8"), ("staleness", "i8"), ("lost", "?")])


@dataclass(frozen=True)
class Found:
    """A rank as its file shows it. `begin_s` and `begin_steps` are what this start of the run went on from.

    The tables have the newest rows alone, oldest first; each may be empty.
    """

    size: int
    node: str
    begin_s: float
    begin_steps: int
    closed: bool
    updates: Rows
    episodes: Rows
    neighbours: Rows
    sketches: Rows
    events: Rows
    events_in_all: int


def look(path: Path, games: int) -> Found:
    """What the file says, with at most so many games. Raises one of UNREADABLE."""
    with growing_file(path) as (file, closed):
        size, (begin_s, begin_steps) = _size(file), _begin(file)
        neighbours = tail(file, "neighbours", NEIGHBOURS, EDGES)
        sketch = ("sketch", "f4", file["sketches"].dtype["sketch"].shape)
        # Files of older versions have none. Its texts are of a type that HDF5 does not make NumPy's by itself.
        events = file.get("events", ())
        return Found(
            size=size,
            node=str(file.attrs["node"]),
            begin_s=begin_s,
            begin_steps=begin_steps,
            closed=closed,
            updates=tail(file, "updates", UPDATES, TAIL),
            episodes=tail(file, "episodes", EPISODES, games),
            neighbours=neighbours[neighbours["update"] == neighbours["update"].max(initial=0)],
            sketches=tail(file, "sketches", np.dtype([("time_s", "f8"), ("update", "i8"), sketch]), SKETCHES),
            events=np.array(events[max(len(events) - EVENTS_AT_ONCE, 0) :]),
            events_in_all=len(events),
        )


def refuse_newer(path: Path) -> None:
    """Raise ConfigError if the file has a newer format. Damage is left for `look` to report."""
    try:
        with growing_file(path) as (file, _):
            _size(file)
    except NewerFormatError as error:
        raise ConfigError.because("RUN", f"{path}: {error}") from error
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
            with growing_file(stored_rank_file(folder, rank, number)) as (file, _):
                found = [_spread(file, "updates", UPDATES, 1), _spread(file, "episodes", EPISODES, AT_EACH)]
                size, (begin_s, _) = _size(file), _begin(file)
        except UNREADABLE:
            continue
        updates, episodes = (rows[rows["time_s"] <= until_s] for rows in found)
        yield updates, episodes, size
        until_s = min(until_s, begin_s)


def _size(file: h5py.File) -> int:
    """The number of ranks. Raises ValueError if it is none, or if the file has a newer format."""
    check_format(int(file.attrs["schema"]), SCHEMA_VERSION)
    size = int(file.attrs["size"])
    if not 0 < size < 10**6:
        raise ValueError(f"its attribute size is {size}")
    return size


def _begin(file: h5py.File) -> tuple[float, int]:
    """Seconds of training, and agent steps of the rank, before this start."""
    if "resumed" not in file.attrs:
        return 0.0, 0
    resumed = json.loads(file.attrs["resumed"])
    return float(resumed["time_s"]), int(resumed["agent_steps"])


def tail(file: h5py.File, name: str, columns: np.dtype[Any], count: int) -> Rows:
    """The last `count` rows of a table, or all of a shorter one."""
    table = h5d.open(file.id, name.encode())
    length = table.shape[0]
    return _read(table, columns, max(length - count, 0), length)


def _spread(file: h5py.File, name: str, columns: np.dtype[Any], at_each: int) -> Rows:
    """Rows from PLACES places all through a table, and its last ones."""
    table = h5d.open(file.id, name.encode())
    length = table.shape[0]
    begins = {*range(0, length, max(length // PLACES, at_each)), max(length - at_each, 0)}
    return np.concatenate([_read(table, columns, at, min(at + at_each, length)) for at in sorted(begins)])


def _read(table: h5d.DatasetID, columns: np.dtype[Any], begin: int, end: int) -> Rows:
    rows = np.zeros(end - begin, columns)
    if len(rows):
        chosen = table.get_space()
        chosen.select_hyperslab((begin,), rows.shape)
        table.read(h5s.create_simple(rows.shape), chosen, rows)
    # Of a file that is being written the length may be known a little before the rows.
    return rows[rows["update"] > 0]
