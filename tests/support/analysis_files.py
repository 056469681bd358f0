"""What several test modules share with test_analysis.py."""

from __future__ import annotations

from pathlib import Path


def assert_png(path: Path) -> None:
    assert path.read_bytes()[:8] == b"\x89PNG\r\n\x1a\n" and path.stat().st_size > 5000
