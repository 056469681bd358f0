"""Which rounds of which controllers a rank plays.

The rounds are dealt into series. Each controller plays each series on new simulators, so that an episode meets the same
history under all of them, on whichever rank.
"""

from __future__ import annotations

import math
from typing import NamedTuple


class Series(NamedTuple):
    """Some of the rounds, which the controller of this number plays in their order on new simulators."""

    controller: int
    rounds: list[range]


def share_of(rounds: list[range], controllers: int, rank: int, size: int, *, same_rank: bool) -> list[Series]:
    """The series of `rank` of `size`. Rank 0 begins with the first round of the first controller.

    With `same_rank`, all controllers play a series on one rank. That is for simulators that know their index: it may
    change their episodes, and two that run at once cannot share it, as it may name a port.
    """
    # Full rounds come first, as they may alternate with short ones.
    ordered = sorted(rounds, key=len, reverse=True)
    if same_rank:
        return [Series(number, ordered[rank::size]) for number in range(controllers) if rank < len(ordered)]
    # The fewest that the ranks can share equally, since each one starts simulators.
    count = min(size // math.gcd(size, controllers), len(ordered))
    every = [Series(number, ordered[first::count]) for first in range(count) for number in range(controllers)]
    return every[rank::size]
