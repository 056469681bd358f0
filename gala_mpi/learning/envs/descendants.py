"""The programs that a worker's simulators have started, which would outlive a worker that is killed. Local."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

# The field starttime of /proc/PID/stat, counted after the program's name: proc_pid_stat(5).
START_TIME = 19


def _started(pid: int) -> bytes:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[START_TIME]


def descendants(pid: int) -> dict[int, bytes]:
    """The processes below `pid`, each with its start time: a number alone may be reused."""
    found: dict[int, bytes] = {}
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            for child in map(int, (thread / "children").read_bytes().split()):
                with contextlib.suppress(OSError):
                    found |= {child: _started(child)} | descendants(child)
    return found


def kill(processes: dict[int, bytes]) -> None:
    """Kill those of `descendants` that still run, and what they have started since."""
    for pid, started in processes.items():
        with contextlib.suppress(OSError):
            if _started(pid) == started:
                below = descendants(pid)
                os.kill(pid, signal.SIGKILL)
                kill(below)
