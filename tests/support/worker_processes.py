"""What several test modules share with test_workers.py."""

from __future__ import annotations

from pathlib import Path


def _runs(pid: int) -> bool:
    """Whether a process is there, and more than an entry that nobody has asked for."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
