"""What benchmarks need to know of this machine."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import sys
from pathlib import Path


def launcher() -> str:
    """The mpirun that belongs to this Python."""
    beside = Path(sys.executable).parent / "mpirun"
    found = str(beside) if beside.exists() else shutil.which("mpirun")
    return found or sys.exit("no mpirun beside this Python or on the PATH")


def cpu_name() -> str:
    """The processor, as the kernel names it; where the kernel does not, its kind."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def machine() -> str:
    """Processor and cores, in one line."""
    return f"{cpu_name()}, {os.cpu_count()} CPUs"
