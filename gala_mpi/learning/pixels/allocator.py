"""glibc's allocator, set to keep the memory that a network on images frees after every minibatch.

By default it returns those blocks to the system, and each of their pages faults again in the next minibatch.
"""

from __future__ import annotations

import ctypes
import os
import platform

# From malloc.h. The threshold for mmap is the largest that mallopt(3) allows.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
TRIM_BYTES = 2**30
MMAP_BYTES = 2**25
USER_SETTINGS = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")


def keep_freed_memory() -> None:
    """Set it for the rest of the process, unless the C library is another or the user has tuned it."""
    tuned = "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "") or any(name in os.environ for name in USER_SETTINGS)
    if tuned or platform.libc_ver()[0] != "glibc":
        return
    mallopt = ctypes.CDLL(None).mallopt
    # Either setting stops glibc from adapting the threshold for mmap, so the second alone would do harm.
    if mallopt(M_MMAP_THRESHOLD, MMAP_BYTES):
        mallopt(M_TRIM_THRESHOLD, TRIM_BYTES)
