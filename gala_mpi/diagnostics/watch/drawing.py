"""Curves and bars of characters, for a terminal."""

from __future__ import annotations

from collections.abc import Sequence

EIGHTHS = " ▁▂▃▄▅▆▇█"


def area(values: Sequence[float], height: int, low: float, high: float) -> list[str]:
    """Draw the area under a curve as lines of characters, from the top.

    Args:
        values: One for each column.
        height: The number of lines.
        low: The value of an empty column.
        high: The value of a full column.
    """
    scale = height * 8 / (high - low) if high > low else 0.0
    # The lowest value is seen too.
    levels = [max(round((value - low) * scale), 1) for value in values]
    return ["".join(EIGHTHS[min(max(level - 8 * row, 0), 8)] for level in levels) for row in reversed(range(height))]


def bar(share: float, width: int) -> tuple[str, str]:
    """Draw a bar of progress as two texts: what is done, and the rest."""
    done = round(min(max(share, 0.0), 1.0) * width)
    return "━" * done, "─" * (width - done)
