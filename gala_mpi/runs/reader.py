"""The reader of a rank's HDF5 file, which may still be written, be damaged, or be made by a stranger.

The reader follows no link out of the file, reads no more than the file can hold, and never hangs. Left alone, HDF5
could hang in two ways:

- In SWMR mode, for growing files, it retries a damaged part again and again. So it is given a patched superblock, which
  marks the file as closed at its present length. A half-written part is then an error at once.
- Global heaps, which hold text attributes, are the only metadata without a checksum. HDF5 walks one by the sizes of its
objects, and loops forever, holding the GIL, if damage makes a step zero bytes long. So each is checked first.
"""

from __future__ import annotations

import contextlib
import io
import json
import math
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, TypeVar

import h5py
import msgspec
import numpy as np
import numpy.typing as npt
from h5py import h5d, h5l, h5o, h5s, h5t

from gala_mpi.base.formats import NewerFormatError, check_format
from gala_mpi.base.validation import convert
from gala_mpi.runs.schema import FIRST_TABLES, LATER_COLUMNS, SCHEMA_VERSION, TABLES
from gala_mpi.runs.stored_settings import stored_setting

# Version 1, the only one.
HEAP_SIGNATURE = b"GCOL\x01"
# A heap object's header: index, 6 unused bytes, size. The heap's own header has its size in the same place.
HEAP_OBJECT = struct.Struct("<H6xQ")
FREE_SPACE = 0
ALIGNMENT = 8
LARGEST_HEAP_BYTES = 2**26


def check_heap(handle: int, at: int, read: bytes | memoryview) -> None:
    """Raise ValueError if `read`, the bytes at offset `at` of the open file `handle`, begin a damaged global heap."""
    if len(read) < HEAP_OBJECT.size or bytes(read[: len(HEAP_SIGNATURE)]) != HEAP_SIGNATURE:
        return
    size = HEAP_OBJECT.unpack_from(read)[1]
    heap = os.pread(handle, min(size, LARGEST_HEAP_BYTES), at)
    if size < HEAP_OBJECT.size or len(heap) < size or not _walkable(heap):
        raise ValueError(f"its text attributes at byte {at:,} are damaged")


def _walkable(heap: bytes) -> bool:
    place = HEAP_OBJECT.size
    while place + HEAP_OBJECT.size <= len(heap):
        index, size = HEAP_OBJECT.unpack_from(heap, place)
        # The size of the free space includes its header.
        step = size if index == FREE_SPACE else HEAP_OBJECT.size + size + -size % ALIGNMENT
        if step < HEAP_OBJECT.size:
            return False
        place += step
    return place <= len(heap)


# The version 3 superblock: the offsets of its flags for open writers, of the file's length, and of its checksum.
FILE_SIGNATURE = b"\x89HDF\r\n\x1a\n"
SUPERBLOCK_VERSION = 3
SUPERBLOCK_BYTES = 48
OPEN_FOR = 11
END_OF_FILE = slice(28, 36)
CHECKSUM = slice(44, 48)
MASK = 0xFFFFFFFF


@contextlib.contextmanager
def growing_file(path: Path, *, cut: bool = False) -> Iterator[tuple[h5py.File, bool]]:
    """Open the file as it is now, and yield it with whether its writer has closed it.

    With `cut`, a closed file may lack its end. Opening or reading an unreadable file raises one of UNREADABLE.
    """
    # Opening a pipe would wait for its writer.
    if not stat.S_ISREG(path.stat().st_mode):
        raise ValueError("it is not a regular file")
    with _AsIfClosed(path, cut) as source, h5py.File(source, "r", locking=False) as file:
        yield file, not source.left_open


def left_open(path: Path) -> bool:
    """Return whether a file is being written, or its writer was killed."""
    with path.open("rb") as file:
        return _has_a_writer(file.read(SUPERBLOCK_BYTES))


def _has_a_writer(head: bytes | bytearray) -> bool:
    return (
        len(head) == SUPERBLOCK_BYTES
        and head[:8] == FILE_SIGNATURE
        and head[8] == SUPERBLOCK_VERSION
        and head[OPEN_FOR] != 0
    )


class _AsIfClosed(io.FileIO):
    """A file as HDF5 reads it. If it is `left_open`, its superblock is patched to say that it is closed."""

    def __init__(self, path: Path, cut: bool = False) -> None:
        super().__init__(path)
        head = bytearray(self.read(SUPERBLOCK_BYTES))
        self.left_open = _has_a_writer(head)
        if self.left_open or (
            cut and len(head) == SUPERBLOCK_BYTES and head[:9] == FILE_SIGNATURE + bytes([SUPERBLOCK_VERSION])
        ):
            head[OPEN_FOR] = 0
            head[END_OF_FILE] = os.fstat(self.fileno()).st_size.to_bytes(8, "little")
            head[CHECKSUM] = checksum(head[: CHECKSUM.start]).to_bytes(4, "little")
        self._head = bytes(head)

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read from the current place."""
        at = self.tell()
        count = super().readinto(buffer) or 0
        if at < SUPERBLOCK_BYTES:
            known = self._head[at : at + count]
            buffer[: len(known)] = known
        check_heap(self.fileno(), at, memoryview(buffer)[:count])
        return count


def checksum(data: bytes | bytearray) -> int:
    """Compute HDF5's checksum of a superblock: Bob Jenkins' lookup3 (public domain), of whole words."""
    words: list[int] = np.frombuffer(data, "<u4").tolist()
    a = b = c = (0xDEADBEEF + len(data)) & MASK
    while len(words) > 3:
        a = (a + words[0]) & MASK
        b = (b + words[1]) & MASK
        c = (c + words[2]) & MASK
        for bits in (4, 6, 8, 16, 19, 4):
            a, b, c = b, (c + b) & MASK, ((a - c) & MASK) ^ _rotated(c, bits)
        del words[:3]
    a, b, c = ((one + word) & MASK for one, word in zip((a, b, c), [*words, 0, 0], strict=False))
    for bits in (14, 11, 25, 16, 4, 14, 24):
        a, b, c = b, ((c ^ b) - _rotated(b, bits)) & MASK, a
    return b


def _rotated(word: int, bits: int) -> int:
    return ((word << bits) | (word >> (32 - bits))) & MASK


T = TypeVar("T")
Rows = npt.NDArray[Any]
# A read of a growing file may meet a half-written part, so it is tried several times.
TRIES = 5
APART_S = 0.1
TYPES = {table.name: table.dtype(sketch_dimension=1) for table in TABLES}
# What h5py raises depends on what is wrong with the file.
UNREADABLE = (OSError, LookupError, ValueError, TypeError, RuntimeError, AttributeError, ArithmeticError)
LONGEST_S = 1e10
StoredCount = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
StoredSeconds = Annotated[float, msgspec.Meta(ge=0, lt=2**63)]


class RunError(Exception):
    """A folder that cannot be read as a run; the text is the one line that says why."""


class DamagedError(RunError):
    """One file cannot be read. The run's other files may still be readable."""


class NewerRunError(RunError):
    """A file of a later version of gala-mpi."""


class Begin(msgspec.Struct, frozen=True):
    """A rank's counters at the start of a segment: the attribute `resumed` of its file.

    Attributes:
        time_s: The training time before the segment.
        agent_steps: The rank's steps before it.
        updates: For each rank of the segment before, the update that it had reached.
        update: This rank's updates before the segment.
        times_s: For each rank that continued a rollout, when it wrote that checkpoint.
    """

    time_s: StoredSeconds
    agent_steps: StoredCount
    updates: list[StoredCount]
    update: StoredCount = 0
    times_s: list[StoredSeconds] = []


@dataclass(frozen=True)
class Header:
    """The attributes of a rank's file that readers need. `resumed` is None in the first segment."""

    run_id: str
    env_id: str
    size: int
    node: str
    cores: tuple[int, ...]
    config: dict[str, Any]
    resumed: Begin | None

    @property
    def begin(self) -> Begin:
        """The rank's counters at the start of the segment."""
        return self.resumed or Begin(0.0, 0, [])

    @property
    def until_s(self) -> float:
        """The training time at which --time-limit-s ends the segment; infinite without a limit."""
        limit_s = stored_setting(self.config, "run", "time_limit_s")
        return self.begin.time_s + limit_s if isinstance(limit_s, int | float) and limit_s < LONGEST_S else math.inf


def read_header(path: Path, file: h5py.File) -> Header:
    """Read the attributes of the open file at `path`. Raises RunError for an unknown schema, or one of UNREADABLE."""
    attributes = file.attrs
    version = attributes.get("schema")
    if isinstance(version, int | np.integer) and version > SCHEMA_VERSION:
        try:
            check_format(int(version), SCHEMA_VERSION)
        except NewerFormatError as error:
            raise NewerRunError(f"{path}: {error}") from error
    if version not in range(1, SCHEMA_VERSION + 1):
        raise RunError(f"{path}: schema {version} is unknown; expected 1 to {SCHEMA_VERSION}")
    for name in TYPES:
        if not _holds(file, name) and not predates(file, name):
            raise RunError(f"{path}: table {name} is missing; expected {', '.join(FIRST_TABLES)}")
    size = int(attributes["size"])
    if not 0 < size < 10**6:
        raise ValueError(f"its attribute size is {size}")
    return Header(
        run_id=str(attributes["run_id"]),
        env_id=str(attributes["env_id"]),
        size=size,
        node=str(attributes.get("node", "")),
        cores=tuple(map(int, attributes.get("cores", ()))),
        config=convert(json.loads(attributes["config"]), dict[str, Any], "config"),
        resumed=convert(json.loads(attributes["resumed"]), Begin, "resumed") if "resumed" in attributes else None,
    )


def _holds(file: h5py.File, name: str) -> bool:
    """Return whether the name is of an object in the file itself: a link could point anywhere."""
    links = file.id.links
    return bool(links.exists(name.encode()) and links.get_info(name.encode()).type == h5l.TYPE_HARD)


def predates(file: h5py.File, name: str) -> bool:
    """Return whether the file's schema is older than this table, which readers then treat as empty."""
    return name not in FIRST_TABLES and not file.id.links.exists(name.encode())


class StoredTable:
    """A table that lies in this file, has the schema's columns, and no more rows than the file can hold.

    Raises ValueError for any other. It uses h5py's low-level calls, which take half the time of its `Dataset`.
    """

    def __init__(self, file: h5py.File, name: str) -> None:
        if not _holds(file, name):
            raise ValueError(f"it has no table {name}")
        self._name = name
        self._id = h5o.open(file.id, name.encode())
        if not isinstance(self._id, h5d.DatasetID) or len(shape := self._id.shape) != 1:
            raise ValueError(f"{name} is not a table")
        self._encoded = self._id.get_type().encode()
        self.dtype = _row_type(name, self._encoded)
        self.length: int = shape[0]
        made = self._id.get_create_plist()
        if made.get_external_count() or made.get_layout() == h5d.VIRTUAL:
            raise ValueError(f"{name} takes its rows from other files")
        # In a growing file the length may be slightly ahead of the rows. HDF5 reads whole chunks, so their size counts.
        rows = self.length and max(self.length, made.get_chunk()[0] if made.get_layout() == h5d.CHUNKED else 0)
        if rows * self.dtype.itemsize > file.id.get_filesize() + 2**20:
            raise ValueError(f"{name} declares {rows:,} rows, more than the file holds")

    def read(self, columns: Sequence[str], rows: slice) -> Rows:
        """Read some columns of some rows. Raises ValueError if their times are damaged."""
        dtype, in_memory = _columns_type(self._name, self._encoded, tuple(columns))
        chosen = range(self.length)[rows]
        values = np.zeros(len(chosen), dtype)
        if not chosen:
            return values
        space = self._id.get_space()
        space.select_hyperslab((chosen.start,), values.shape, (chosen.step,))
        self._id.read(h5s.create_simple(values.shape), space, values, in_memory)
        # Rows have no checksum, and every command divides the run by these times.
        if "time_s" in columns and not np.abs(values["time_s"]).max() < LONGEST_S:
            raise ValueError(f"{self._name} has damaged times")
        return values


# All files of a run have the same few types, and converting one takes longer than reading a table's last rows.
@lru_cache
def _row_type(name: str, encoded: bytes) -> np.dtype[np.void]:
    dtype: np.dtype[np.void] = h5t.decode(encoded).dtype
    if not dtype.names or dtype.hasobject:
        raise ValueError(f"{name} is not a table")
    for column in TYPES[name].names or ():
        if column in dtype.names:
            kind = dtype[column]
            expected = TYPES[name][column]
            if kind.base.kind not in ("S" if expected.kind == "S" else "iufb") or kind.ndim != expected.ndim:
                raise ValueError(f"{name} has a column {column} of type {kind}")
        elif column not in LATER_COLUMNS:
            raise ValueError(f"{name} has no column {column}")
    return dtype


@lru_cache
def _columns_type(name: str, encoded: bytes, columns: tuple[str, ...]) -> tuple[np.dtype[np.void], h5t.TypeID]:
    dtype = np.dtype([(column, _row_type(name, encoded)[column]) for column in columns])
    return dtype, h5t.py_create(dtype)


def table_lengths(file: h5py.File) -> dict[str, int]:
    """Count the rows of each table that can be read."""
    lengths = {}
    for name in TYPES:
        with contextlib.suppress(ValueError):
            lengths[name] = StoredTable(file, name).length
    return lengths


def read_metrics_file(path: Path, read: Callable[[h5py.File], T], tries: int = TRIES) -> T:
    """Apply `read` to a file that may still be written. Raises DamagedError if all `tries` fail, or RunError."""
    if not path.is_file():
        raise RunError(f"{path}: cannot be read; expected an HDF5 file of a run")
    while True:
        growing = False
        tries -= 1
        try:
            growing = left_open(path)
            with growing_file(path) as (file, _):
                return read(file)
        except UNREADABLE as error:
            if not (growing and tries):
                reason = (str(error).strip() or type(error).__name__).splitlines()[0]
                raise DamagedError(f"{path}: cannot be read; expected an HDF5 file of a run ({reason})") from error
        time.sleep(APART_S)


def last_rows(file: h5py.File, name: str, columns: Sequence[str], count: int) -> tuple[Rows, int]:
    """Read the end of a table. Returns those rows and the table's length.

    Args:
        file: An open file of metrics.
        name: The table's name.
        columns: The columns to read.
        count: The number of rows; a shorter table is read whole.
    """
    if predates(file, name):
        return np.zeros(0, TYPES[name])[list(columns)], 0
    table = StoredTable(file, name)
    return table.read(columns, slice(-count, None)), table.length
