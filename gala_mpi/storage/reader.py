"""The reader of a rank's HDF5 file, which may still be written, be damaged, or be made by a stranger.

Nothing is read but from the file itself, no more than it can hold, and never for ever. `watch` and the analysis both
read through it. With `segments`, which finds a run's files, it needs only h5py and NumPy.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import h5py
import numpy as np
import numpy.typing as npt

from gala_mpi.formats import NewerFormatError, check_format
from gala_mpi.storage.growing_file import growing_file, left_open
from gala_mpi.storage.schema import FIRST_TABLES, LATER_COLUMNS, SCHEMA_VERSION, TABLES

T = TypeVar("T")
Rows = npt.NDArray[Any]
# What is half written in one moment is whole in another: so often is it read, so far apart.
TRIES, APART_S = 5, 0.1
TYPES = {table.name: table.dtype(sketch_dimension=1) for table in TABLES}
# What h5py raises depends on what is wrong with the file.
UNREADABLE = (OSError, LookupError, ValueError, TypeError, RuntimeError, AttributeError, ArithmeticError)
# Of steps and seconds: what the tables can hold.
LARGEST_NUMBER = 2.0**63
LONGEST_S = 1e10


class RunError(Exception):
    """A folder that cannot be read as a run; the text is the one line that says why."""


class DamagedError(RunError):
    """A file that cannot be read, without which others of its run can be."""


class NewerRunError(RunError):
    """A file of a later version of gala-mpi."""


def refuse_newer(path: Path, version: object, supported: int) -> None:
    """Raise RunError if `version`, the format of the file at `path`, is an integer above `supported`."""
    if isinstance(version, int | np.integer) and version > supported:
        try:
            check_format(int(version), supported)
        except NewerFormatError as error:
            raise NewerRunError(f"{path}: {error}") from error


def head_of(path: Path, file: h5py.File) -> dict[str, Any]:
    """What is needed of the root's attributes. Raises RunError for an unknown schema, or one of UNREADABLE."""
    version = file.attrs.get("schema")
    refuse_newer(path, version, SCHEMA_VERSION)
    if version not in range(1, SCHEMA_VERSION + 1):
        raise RunError(f"{path}: schema {version} is unknown; expected 1 to {SCHEMA_VERSION}")
    for name in TYPES:
        # Only tables of the file itself: a link could point anywhere.
        if not isinstance(file.get(name, getlink=True), h5py.HardLink) and not predates(file, name):
            raise RunError(f"{path}: table {name} is missing; expected {', '.join(FIRST_TABLES)}")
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


def predates(file: h5py.File, name: str) -> bool:
    """Whether a file is from before there was such a table. To readers the table is empty then."""
    return name not in FIRST_TABLES and name not in file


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
    for column in TYPES[name].names or ():
        if column not in dtype.names:
            if column in LATER_COLUMNS:
                continue
            raise ValueError(f"{name} has no column {column}")
        kind, expected = dtype[column], TYPES[name][column]
        if kind.base.kind not in ("S" if expected.kind == "S" else "iufb") or kind.ndim != expected.ndim:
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
    for name in TYPES:
        with contextlib.suppress(ValueError):
            found[name] = len(dataset_of(file, name))
    return found


def read_file(path: Path, read: Callable[[h5py.File], T]) -> T:
    """What `read` gives of a file that may still be written. Raises DamagedError, soon, for one that cannot be read."""
    if not path.is_file():
        raise RunError(f"{path}: cannot be read; expected an HDF5 file of a run")
    left = TRIES
    while True:
        growing, left = False, left - 1
        try:
            growing = left_open(path)
            with growing_file(path) as (file, _):
                return read(file)
        except UNREADABLE as error:
            if not (growing and left):
                reason = (str(error).strip() or type(error).__name__).splitlines()[0]
                raise DamagedError(f"{path}: cannot be read; expected an HDF5 file of a run ({reason})") from error
        time.sleep(APART_S)


def rows_of(table: h5py.Dataset, columns: Sequence[str], rows: slice) -> Rows:
    """Some columns of some rows of a table from `dataset_of`. Raises ValueError if their times are damaged."""
    found: Rows = table.fields(list(columns))[rows]
    # Rows have no checksum, and every command divides the run by these times.
    if "time_s" in columns and not (np.abs(found["time_s"]) < LONGEST_S).all():
        raise ValueError(f"{table.name[1:]} has damaged times")
    return found


def last_rows(file: h5py.File, name: str, columns: Sequence[str], count: int) -> tuple[Rows, int]:
    """The last `count` rows of a table, or all of a shorter one, and its length."""
    if predates(file, name):
        return np.zeros(0, TYPES[name])[list(columns)], 0
    table = dataset_of(file, name)
    length = len(table)
    return rows_of(table, columns, slice(max(length - count, 0), length)), length
