"""Warns once if the memory of a rank, with that of its workers and solvers, keeps growing.

A thread of its own reads /proc, so the loop does nothing for it. It counts private memory, resident or swapped out:
libraries and shared windows only seem to grow, as their pages are first touched.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from array import array
from collections.abc import Callable
from pathlib import Path

import numpy as np

from gala_mpi.envs.workers.descendants import descendants, private_bytes
from gala_mpi.learning.algorithms.base import Algorithm
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.rank import Position
from gala_mpi.train.records.host import CGROUPS, memory_limit
from gala_mpi.units import duration, in_units

# Between two samples: a share of the time so far, within these bounds.
INTERVAL_SHARE = 1 / 60
SHORTEST_INTERVAL_S = 1.0
LONGEST_INTERVAL_S = 10.0
END_WITHIN_S = 2.0
# The first steps compile code and fill caches.
START_UP_SAMPLES = 4
FEWEST_SAMPLES = 8
PARTS = 4
# Growth is worth a warning from this size on, or from this share of the limit if that is less.
GROWTH_BYTES = 500e6
LIMIT_SHARE = 0.1
# The ranks of a node leak alike, so each gets its part of that share, but no less than this.
LEAST_PART_BYTES = 100e6
log = logging.getLogger(__name__)


def ranks_on_node(leaders: list[int], rank: int) -> int:
    """Count the ranks on the node of `rank`, given the lowest rank on each rank's node."""
    return leaders.count(leaders[rank])


def notable_growth_bytes(limit_bytes: int, ranks: int) -> float:
    """Return the growth of one rank that is worth a warning, where `ranks` ranks share the limit."""
    share = LIMIT_SHARE * limit_bytes
    return min(GROWTH_BYTES, share, max(share / ranks, LEAST_PART_BYTES))


class Growth:
    """Finds steady growth by at least `least_bytes` in samples of a rank's memory.

    The latest 8, 16, 32, ... samples are divided into four parts. The least of each part must clearly exceed that of
    the part before, which a single jump, a peak or memory that each episode gives back does not.
    """

    def __init__(self, least_bytes: float) -> None:
        self._least_bytes = least_bytes
        self._times_s = array("d")
        self._own = array("d")
        self._totals = array("d")

    def add(self, now_s: float, own_bytes: float, children_bytes: float) -> str | None:
        """Take a sample, and describe how the memory has grown, if it has."""
        self._times_s.append(now_s)
        self._own.append(own_bytes)
        self._totals.append(own_bytes + children_bytes)
        totals = np.array(self._totals[START_UP_SAMPLES:])
        count = FEWEST_SAMPLES
        while count <= len(totals):
            rises = np.diff(totals[-count:].reshape(PARTS, -1).min(axis=1))
            if rises.sum() >= self._least_bytes and rises.min() >= rises.mean() / 2:
                return self._described(int(totals[-count:].argmin()) - count)
            count *= 2
        return None

    def _described(self, first: int) -> str:
        growth = self._totals[-1] - self._totals[first]
        mostly_own = self._own[-1] - self._own[first] > growth / 2
        where = "its own process" if mostly_own else "its workers, solvers or their programs"
        return f"by {in_units(growth)} in {duration(self._times_s[-1] - self._times_s[first])}, mostly in {where}"


class MemoryGrowthWarning(Callback):
    """Warns once if the memory of a rank, with that of its workers and solvers, keeps growing.

    A thread of its own takes samples while the rank takes steps. It counts private memory, resident or swapped out,
    since libraries and shared windows only seem to grow as their pages are first touched.

    Args:
        position: Has the rank's steps.
        algorithm: What it fills by design is left out.
        ranks_on_node: The number of ranks that share this node's memory.
        find_outside: Returns the processes on this node that serve the simulators, but are the launcher's children.
    """

    def __init__(
        self, position: Position, algorithm: Algorithm, *, ranks_on_node: int, find_outside: Callable[[], list[int]]
    ) -> None:
        self._position = position
        self._algorithm = algorithm
        self._ranks_on_node = ranks_on_node
        self._find_outside = find_outside
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="memory growth", daemon=True)

    def on_start(self, state: TrainingState) -> None:
        """Begin to sample."""
        self._thread.start()

    def on_end(self, state: TrainingState) -> None:
        """End the thread."""
        self._ending.set()
        if self._thread.is_alive():
            self._thread.join(END_WITHIN_S)

    def _run(self) -> None:
        position = self._position
        limit = memory_limit(Path("/proc/self/cgroup"), CGROUPS)
        growth = Growth(notable_growth_bytes(limit, self._ranks_on_node))
        outside = self._find_outside()
        steps = position.paid_steps
        began_s = time.monotonic()
        interval_s = SHORTEST_INTERVAL_S
        while not self._ending.wait(interval_s):
            now_s = time.monotonic()
            interval_s = min(max(INTERVAL_SHARE * (now_s - began_s), SHORTEST_INTERVAL_S), LONGEST_INTERVAL_S)
            if steps == position.paid_steps:
                continue
            steps = position.paid_steps
            own = private_bytes(os.getpid())
            children = sum(map(private_bytes, {*descendants(os.getpid()), *outside}))
            if grown := growth.add(now_s, own - self._algorithm.growing_bytes, children):
                log.warning(
                    "this rank's memory keeps growing: %s. It is at %s, and all ranks of this node may use %s. A "
                    "simulator or callback may leak: free what each step or episode allocates, or resume the run in "
                    "shorter jobs (--time-limit-s)",
                    grown,
                    in_units(own + children),
                    in_units(limit),
                )
                return
