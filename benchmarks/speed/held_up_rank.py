"""What each rank of held_up.py runs: python held_up_rank.py FACTOR PAUSE_S PAUSE_SHARE SETTINGS_AS_JSON"""

from __future__ import annotations

import json
import random
import sys
import time

import gala_mpi
from gala_mpi import Callback, TrainingState


class HoldUp(Callback):
    """The last rank spins until it has computed `factor` times as long. Every rank pauses after a share of updates."""

    def __init__(self, factor: float, pause_s: float, pause_share: float) -> None:
        self._factor, self._pause_s, self._pause_share = factor, pause_s, pause_share

    def on_start(self, state: TrainingState) -> None:
        self._chance = random.Random(state.rank)
        self._begin_s = computing_s(state)

    def on_update(self, state: TrainingState) -> None:
        if state.rank == state.size - 1:
            end_s = time.perf_counter() + (self._factor - 1) * (computing_s(state) - self._begin_s)
            while time.perf_counter() < end_s:
                pass
        if self._chance.random() < self._pause_share:
            time.sleep(self._chance.expovariate(1 / self._pause_s))
        self._begin_s = computing_s(state)


def computing_s(state: TrainingState) -> float:
    """A clock that stands still during the exchange and its waits."""
    return time.perf_counter() - state.profile["exchange"]


if __name__ == "__main__":
    gala_mpi.train(callbacks=[HoldUp(*map(float, sys.argv[1:4]))], **json.loads(sys.argv[4]))
