"""Which ranks relay their gradients to each other. Local."""

from __future__ import annotations

import math
from collections.abc import Sequence

# Each rank reads a row of every member at each step.
LARGEST_TEAM = 32


def team_of(rank: int, nodes: Sequence[int]) -> list[int]:
    """The ranks in the team of `rank`, where rank r runs on `nodes[r]`: its node, or an even part of a large one."""
    mates = [other for other, node in enumerate(nodes) if node == nodes[rank]]
    teams = math.ceil(len(mates) / LARGEST_TEAM)
    own = mates.index(rank) * teams // len(mates)
    return [other for place, other in enumerate(mates) if place * teams // len(mates) == own]
