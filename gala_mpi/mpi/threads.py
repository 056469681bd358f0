"""The end of a thread that has called MPI."""

from __future__ import annotations

import threading
from pathlib import Path

from gala_mpi.mpi.waiting import wait_until


def join_fully(thread: threading.Thread, timeout_s: float) -> bool:
    """Wait until the operating system has ended a thread; False if it has not within `timeout_s` seconds.

    Before Python 3.13, `join` returns ahead of the destructors of thread-local data. In those osc/ucx closes
    the thread's connections, and a window that is freed meanwhile releases them a second time.
    """
    task = Path(f"/proc/self/task/{thread.native_id}")
    return wait_until(lambda: not task.exists() and not thread.is_alive(), timeout_s)
