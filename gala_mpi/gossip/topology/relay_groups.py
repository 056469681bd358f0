"""Which ranks relay their gradients to each other."""

from __future__ import annotations

import math
from collections.abc import Sequence

# Each rank reads a row of every member at each step.
LARGEST_GROUP = 32


def relay_group_of(rank: int, nodes: Sequence[int]) -> list[int]:
    """Return the relay group of `rank`, where rank r runs on `nodes[r]`: its node, or an even part of a large one."""
    mates = [other for other, node in enumerate(nodes) if node == nodes[rank]]
    groups = math.ceil(len(mates) / LARGEST_GROUP)
    own = mates.index(rank) * groups // len(mates)
    return [other for place, other in enumerate(mates) if place * groups // len(mates) == own]
