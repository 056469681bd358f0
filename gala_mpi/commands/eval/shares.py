"""Which rounds of which policies and baselines a rank plays. Local.

The rounds are dealt into series. Each player plays each series on new simulators, so that an episode meets the same
history under all of them, on whichever rank.
"""

from __future__ import annotations

import math
from typing import NamedTuple

Round = tuple[int, range]


class Series(NamedTuple):
    """Some of the rounds, which the player of this number plays in their order on new simulators."""

    player: int
    rounds: list[Round]


def share_of(rounds: list[Round], players: int, rank: int, size: int, *, same_rank: bool) -> list[Series]:
    """The series of `rank` of `size`. Rank 0 begins with the first round of the first player.

    With `same_rank`, all players play a series on one rank. That is for simulators that know their index: it may
    change their episodes, and two that run at once cannot share it, as it may name a port.
    """
    # Full rounds come first, as they may alternate with short ones.
    ordered = sorted(rounds, key=lambda one: -len(one[1]))
    if same_rank:
        return [Series(player, ordered[rank::size]) for player in range(players) if rank < len(ordered)]
    # The fewest that the ranks can share equally, since each one starts simulators.
    count = min(size // math.gcd(size, players), len(ordered))
    every = [Series(player, ordered[first::count]) for first in range(count) for player in range(players)]
    return every[rank::size]
