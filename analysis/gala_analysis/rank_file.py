"""One rank's HDF5 file, which may still be written, be damaged, or be made by a stranger.

Nothing is read but from the file itself, no more than it can hold, and never for ever.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd

from gala_analysis.growing_file import AsIfClosed, left_open

SCHEMA_VERSION = 2
# What is half written in one moment is whole in another: so often is it read, so far apart.
TRIES, APART_S = 5, 0.1
TABLES = ("updates", "profile", "episodes", "sketches", "neighbours")
# Files of earlier versions lack them: to a reader they are empty there.
LATER_TABLES = ("events", "memory", "devices", "gradient_sketches")
# What the commands cannot do without.
COLUMNS = {
    "updates": (
        *("time_s", "update", "agent_steps", "explained_variance", "divergences", "update_norm", "message_age_s"),
        *("messages_mixed", "messages_dropped", "messages_rejected"),
    ),
    "profile": (
        *("update", "emulator_s", "transfer_s", "forward_s", "sampling_s", "loss_s", "backward_s", "optimiser_s"),
        *("exchange_s", "status_s", "record_s", "checkpoint_s"),
    ),
    "episodes": ("time_s", "update", "agent_steps", "episode_return"),
    "sketches": ("time_s", "update", "sketch"),
    "gradient_sketches": ("time_s", "update", "sketch"),
    "neighbours": ("time_s", "update", "rank", "staleness", "message_age_s", "lost"),
    "events": ("time_s", "update", "kind", "rank", "text"),
    "memory": ("time_s", "update", "resident_bytes", "shared_bytes", "host_free_bytes", "host_swap_bytes"),
    "devices": ("time_s", "update", "device", "utilisation", "memory_bytes", "power_w", "energy_j"),
}
# Files of earlier versions lack them. Where they are, they must be numbers too.
LATER_COLUMNS = {"neighbours": ("message_update", "weight")}
# What h5py raises depends on what is wrong with the file.
UNREADABLE = (OSError, LookupError, ValueError, TypeError, RuntimeError, AttributeError, ArithmeticError)
TEXTS = ("kind", "text", "device")
# Of steps and seconds: what the tables can hold.
LARGEST_NUMBER = 2.0**63
LONGEST_S = 1e10


class RunError(Exception):
    """A folder that cannot be read as a run; the text is the one line that says why."""


class DamagedError(RunError):
    """A file that cannot be read, without which others of its run can be."""


def refuse_newer(path: Path, version: object, supported: int) -> None:
    """Raise RunError if `version`, the format of the file at `path`, is an integer above `supported`."""
    if isinstance(version, int | np.integer) and version > supported:
        raise RunError(
            f"{path}: it was written by a newer gala-mpi (format {version}; this version reads up to {supported}); "
            "upgrade gala-mpi"
        )


def head_of(path: Path) -> dict[str, Any]:
    """What is needed of the root's attributes, once the file is known to follow a schema that this module reads."""
    return read_file(path, partial(_head, path))


def _head(path: Path, file: h5py.File) -> dict[str, Any]:
    version = file.attrs.get("schema")
    refuse_newer(path, version, SCHEMA_VERSION)
    if version not in (1, SCHEMA_VERSION):
        raise RunError(f"{path}: schema {version} is unknown; expected {SCHEMA_VERSION}")
    for name in (*TABLES, *(name for name in LATER_TABLES if name in file)):
        # Only tables of the file itself: a link could point anywhere.
        if not isinstance(file.get(name, getlink=True), h5py.HardLink):
            raise RunError(f"{path}: table {name} is missing; expected {', '.join(TABLES)}")
    attributes = file.attrs
    resumed = json.loads(attributes["resumed"]) if "resumed" in attributes else None
    if resumed is not None:
        numbers = [resumed["time_s"], resumed["agent_steps"], resumed.get("update", 0), *resumed["updates"]]
        if not all(type(number) in (int, float) and 0 <= number < LARGEST_NUMBER for number in numbers):
            raise ValueError("its attribute resumed is not what a run writes")
    size, config = int(attributes["size"]), json.loads(attributes["config"])
    if not 0 < size < 10**6:
        raise ValueError(f"its attribute size is {size}")
    if not isinstance(config, dict):
        raise ValueError("its attribute config has no settings")
    return {
        "run_id": str(attributes["run_id"]),
        "env_id": str(attributes["env_id"]),
        "size": size,
        "config": config,
        "resumed": resumed,
        "node": str(attributes.get("node", "")),
    }


def dataset_of(file: h5py.File, name: str) -> h5py.Dataset:
    """A table that lies in this file, has what is needed of it, and no more rows than the file can hold."""
    if not isinstance(file.get(name, getlink=True), h5py.HardLink):
        raise ValueError(f"it has no table {name}")
    table = file[name]
    if not isinstance(table, h5py.Dataset) or table.ndim != 1:
        raise ValueError(f"{name} is no table")
    # h5py makes it anew each time that it is asked for.
    dtype = table.dtype
    if not dtype.names or dtype.hasobject:
        raise ValueError(f"{name} is no table")
    for column in (*COLUMNS[name], *(later for later in LATER_COLUMNS.get(name, ()) if later in dtype.names)):
        if column not in dtype.names:
            raise ValueError(f"{name} has no column {column}")
        # A sketch is a vector, all else a number or a text.
        kind = dtype[column]
        if kind.base.kind not in ("S" if column in TEXTS else "iufb") or kind.ndim != (column == "sketch"):
            raise ValueError(f"{name} has a column {column} of type {kind}")
    if table.external or table.is_virtual:
        raise ValueError(f"{name} takes its rows from other files")
    # Of a file that is being written the length may be known a little before the rows. A chunk is read whole.
    rows = max(len(table), *(table.chunks or (0,))) if len(table) else 0
    if rows * dtype.itemsize > file.id.get_filesize() + 2**20:
        raise ValueError(f"{name} declares {rows:,} rows, more than the file holds")
    return table


def lengths_of(file: h5py.File) -> dict[str, int]:
    """The number of rows of each table that can be read."""
    found = {}
    for name in (*TABLES, *LATER_TABLES):
        with contextlib.suppress(ValueError):
            found[name] = len(dataset_of(file, name))
    return found


def read_file(path: Path, read: Callable[[h5py.File], Any]) -> Any:
    """What `read` gives of a file that may still be written. Raises DamagedError, soon, for one that cannot be read."""
    if not path.is_file():
        raise RunError(f"{path}: cannot be read; expected an HDF5 file of a run")
    for left in reversed(range(TRIES)):
        growing = False
        try:
            growing = left_open(path)
            with AsIfClosed(path) as source, h5py.File(source, "r", locking=False) as file:
                return read(file)
        except UNREADABLE as error:
            if not (growing and left):
                reason = (str(error).strip() or type(error).__name__).splitlines()[0]
                raise DamagedError(f"{path}: cannot be read; expected an HDF5 file of a run ({reason})") from error
        time.sleep(APART_S)


def piece_of(
    file: h5py.File, name: str, only: Sequence[str], begin: int, most_bytes: int, most: int | None
) -> tuple[pd.DataFrame, int | None]:
    """Rows of a table from `begin` on as a frame of so many bytes, and where the next one begins; None after the last.

    With `most`, so many rows of the whole table at even distances. Vectors become one object a row, and texts strings.
    If the file is from before there was such a table, the frame is empty; a column that it lacks is NaN.
    """
    if name in LATER_TABLES and name not in file:
        return pd.DataFrame(columns=list(only or COLUMNS[name])), None
    table = dataset_of(file, name)
    length, dtype = len(table), table.dtype
    wanted = list(only or dtype.names)
    columns = [column for column in wanted if column in dtype.names]
    end = begin + max(most_bytes // sum(dtype[column].itemsize for column in columns), 1)
    rows = slice(begin, end)
    if most is not None:
        step = max(-(-length // most), 1)
        # The last one is the sum of all.
        rows, end = slice(max(length - 1, 0) % step, None, step), length
    read = table.fields(columns)[rows]
    # Rows have no checksum, and every command divides the run by these times.
    if "time_s" in columns and not (np.abs(read["time_s"]) < LONGEST_S).all():
        raise ValueError(f"{name} has damaged times")
    found = {column: _column(read[column]) if column in columns else np.nan for column in wanted}
    return pd.DataFrame(found), end if end < length else None


def _column(values: np.ndarray) -> np.ndarray | list[Any]:
    if values.dtype.kind == "S":
        return [value.decode("utf-8", "replace") for value in values]
    return list(values) if values.ndim > 1 else values
