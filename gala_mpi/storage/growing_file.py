"""An HDF5 file that is being written, or whose writer was killed, for a reader that never waits.

In HDF5's own mode for such files (SWMR) a reader that meets a damaged part sleeps until it mends, for ever if need be,
and no other thread of Python runs meanwhile. So HDF5 is shown the file as if it had just been closed: its first bytes
say that nobody writes, and how long it is. A part that is half written is an error at once, and whole at the next look.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Iterator
from pathlib import Path

import h5py

from gala_analysis.global_heap import check_heap
from gala_analysis.growing_file import CHECKSUM, END, LENGTH, OPEN_FOR, SIGNATURE, VERSION, checksum
from gala_mpi.files import regular_file

LARGEST_BYTES = 2**62


@contextlib.contextmanager
def growing_file(path: Path) -> Iterator[tuple[h5py.File, bool]]:
    """The file as it is now, and whether its writer has closed it.

    Raises OSError, ValueError, RuntimeError or KeyError, here or in what is read from it, if it cannot be read.
    """
    with regular_file(path, LARGEST_BYTES) as file:
        shown = _AsIfClosed(file.fileno())
        with h5py.File(shown, "r") as found:
            yield found, shown.closed_by_writer


class _AsIfClosed(io.RawIOBase):
    """The bytes of an open file behind a superblock of now."""

    def __init__(self, handle: int) -> None:
        super().__init__()
        self._handle, self._at = handle, 0
        self._length = os.fstat(handle).st_size
        head = bytearray(os.pread(handle, LENGTH, 0))
        if len(head) < LENGTH or head[:8] != SIGNATURE or head[8] != VERSION:
            raise ValueError("it is not an HDF5 file of a run")
        self.closed_by_writer = head[OPEN_FOR] == 0
        head[OPEN_FOR], head[END] = 0, self._length.to_bytes(8, "little")
        head[CHECKSUM] = checksum(head[: CHECKSUM.start]).to_bytes(4, "little")
        self._head = bytes(head)

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read from the current place."""
        count, at = os.preadv(self._handle, [buffer], self._at), self._at
        if at < LENGTH:
            head = self._head[at : at + count]
            buffer[: len(head)] = head
        check_heap(self._handle, at, memoryview(buffer)[:count])
        self._at += count
        return count

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go to a place, from the beginning or the end."""
        self._at = offset + (self._length if whence == os.SEEK_END else 0)
        return self._at

    def tell(self) -> int:
        """The current place."""
        return self._at
