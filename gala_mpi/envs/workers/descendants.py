"""The programs that a worker or a solver has started, which would outlive it if it is killed. Local."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import weakref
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


class GroupKiller:
    """Has the kernel kill a process group at `close`, or when this process dies. Its leader must inherit `fd`.

    The signal is that of a pipe whose writing end closes. Unlike PR_SET_PDEATHSIG it reaches the whole group, and
    unlike killpg it cannot hit another group that has got the number of a dead one.
    """

    def __init__(self) -> None:
        self.fd, held = os.pipe()
        # In this order: the signal needs an open reading end, and the leader's may be gone.
        self.close = weakref.finalize(self, _close_all, held, self.fd)
        self.close.atexit = False

    def arm(self, group: int) -> None:
        """Name the group."""
        fcntl.fcntl(self.fd, fcntl.F_SETOWN, -group)
        fcntl.fcntl(self.fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(self.fd, fcntl.F_SETFL, os.O_ASYNC)


def _close_all(*fds: int) -> None:
    for fd in fds:
        os.close(fd)
