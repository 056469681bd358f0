"""Names of metrics files in the first layout, which keeps all segments in one folder. Standard library only."""

from __future__ import annotations

import re

# Of a segment after the first.
OLD_METRICS = re.compile(r"rank-(?P<rank>\d{5,9})\.(?P<segment>[1-9]\d{0,8})\.h5")


def old_metrics_name(rank: int, segment: int) -> str:
    """The name that `OLD_METRICS` matches for a rank and a segment after the first."""
    return f"rank-{rank:05d}.{segment}.h5"
