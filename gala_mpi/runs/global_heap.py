"""A check of HDF5's global heaps, which hold text attributes, before the library parses them.

They are the only metadata of a rank's file without a checksum. HDF5 walks a heap by the sizes of its objects, and
loops forever, holding the GIL, if damage makes a step zero bytes long. Standard library only.
"""

from __future__ import annotations

import os
import struct

# Version 1, the only one.
SIGNATURE = b"GCOL\x01"
# Of an object: index, 6 unused bytes, size. The heap's own header has its size in the same place.
HEADER = struct.Struct("<H6xQ")
FREE_SPACE = 0
ALIGNMENT = 8
LARGEST_BYTES = 2**26


def check_heap(handle: int, at: int, read: bytes | memoryview) -> None:
    """Raise ValueError if `read`, the bytes at offset `at` of the open file `handle`, begin a damaged global heap."""
    if len(read) < HEADER.size or bytes(read[: len(SIGNATURE)]) != SIGNATURE:
        return
    size = HEADER.unpack_from(read)[1]
    heap = os.pread(handle, min(size, LARGEST_BYTES), at)
    if size < HEADER.size or len(heap) < size or not _walkable(heap):
        raise ValueError(f"its text attributes at byte {at:,} are damaged")


def _walkable(heap: bytes) -> bool:
    place = HEADER.size
    while place + HEADER.size <= len(heap):
        index, size = HEADER.unpack_from(heap, place)
        # The size of the free space includes its header.
        step = size if index == FREE_SPACE else HEADER.size + size + -size % ALIGNMENT
        if step < HEADER.size:
            return False
        place += step
    return place <= len(heap)
