"""What several test modules share with test_cluster.py."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from conftest import PATIENCE


def wait_for(condition: Callable[[], object], timeout_s: float = 60 * PATIENCE) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {timeout_s} s"
        time.sleep(0.02)


def runs(pid: int) -> bool:
    """Whether the process exists and has not ended (a zombie has)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
