"""An HDF5 file that is being written, or whose writer was killed, for a reader that never waits.

In HDF5's own mode for such files (SWMR) a reader that meets a damaged part reads it again and again, without an end. So
HDF5 is shown the file as if it had just been closed: its first bytes say that nobody writes, and how long it is. A part
that is half written is an error at once.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import h5py
import numpy as np

from gala_mpi.runs.global_heap import check_heap

# The superblock, of version 3: where it says who has the file open, where the file ends, and its own checksum.
SIGNATURE = b"\x89HDF\r\n\x1a\n"
VERSION = 3
LENGTH = 48
OPEN_FOR = 11
END = slice(28, 36)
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
        return _has_a_writer(file.read(LENGTH))


def _has_a_writer(head: bytes | bytearray) -> bool:
    return len(head) == LENGTH and head[:8] == SIGNATURE and head[8] == VERSION and head[OPEN_FOR] != 0


class _AsIfClosed(io.FileIO):
    """The bytes of a file for HDF5, those of one that is `left_open` behind a superblock of now."""

    def __init__(self, path: Path, cut: bool = False) -> None:
        super().__init__(path)
        head = bytearray(self.read(LENGTH))
        self.left_open = _has_a_writer(head)
        if self.left_open or (cut and len(head) == LENGTH and head[:9] == SIGNATURE + bytes([VERSION])):
            head[OPEN_FOR] = 0
            head[END] = os.fstat(self.fileno()).st_size.to_bytes(8, "little")
            head[CHECKSUM] = checksum(head[: CHECKSUM.start]).to_bytes(4, "little")
        self._head = bytes(head)

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read from the current place."""
        at = self.tell()
        count = super().readinto(buffer) or 0
        if at < LENGTH:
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
