"""How far ranks are from their mean, by the sketches of their parameters that they drew at the same instants."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import numpy as np

from gala_mpi.runs.reader import Rows


def distances(sketches: Mapping[int, Rows], interval_s: float) -> dict[int, float]:
    """The distance of each rank's parameters to the mean, at the last of the instants that most ranks have.

    `sketches` are the newest of each rank, one every `interval_s`. A rank without that instant is left out; so are all
    if no two ranks share one.
    """
    drawn = {
        rank: dict(zip((rows["time_s"] // interval_s).tolist(), rows["sketch"], strict=True))
        for rank, rows in sketches.items()
    }
    ranks = Counter(instant for of_rank in drawn.values() for instant in of_rank)
    shared = max(ranks, key=lambda instant: (ranks[instant], instant), default=0.0)
    if ranks[shared] < 2:
        return {}
    there = [rank for rank, of_rank in drawn.items() if shared in of_rank]
    parameters = np.array([drawn[rank][shared] for rank in there])
    apart = np.linalg.norm(parameters - parameters.mean(axis=0), axis=1)
    return dict(zip(there, apart.tolist(), strict=True))
