"""Freed memory stays in the process, unless the user has tuned the allocator."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
from gala_mpi.learning.pixels.tuning import keep_freed_memory
keep_freed_memory()
resident = lambda: int(open("/proc/self/statm").read().split()[1])
blocks = [b"x" * 2**23 for _ in range(8)]
before = resident()
del blocks
print(resident() / before)
"""


@pytest.mark.extended
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
@pytest.mark.parametrize("tuning", [{}, {"GLIBC_TUNABLES": "glibc.malloc.top_pad=0"}, {"MALLOC_TRIM_THRESHOLD_": "0"}])
def test_freed_memory_is_kept_by_default(tuning):
    kept = subprocess.check_output([sys.executable, "-c", PROGRAM], env=tuning, timeout=120)
    assert (float(kept) > 0.9) == (not tuning)
