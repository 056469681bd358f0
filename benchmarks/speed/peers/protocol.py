"""The meter with which the benchmarks time gala-mpi and its peers."""

from __future__ import annotations

import resource
import time
from collections.abc import Callable

# The first steps of a run choose kernels, and fill memory and caches.
WARM_UP_S = 0.3


def cpu_time_s() -> float:
    """Return the CPU time of this process, and of the children that it has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Meter:
    """Measures steps per CPU second over at least `seconds`, after a warm-up, by the `clock`."""

    def __init__(self, seconds: float, clock: Callable[[], float] = cpu_time_s) -> None:
        self._seconds = seconds
        self._clock = clock
        self._began_s: float | None = None
        self._marks: list[tuple[float, int]] = []

    def note(self, steps: int) -> bool:
        """Note the steps so far, at the same point of each update, and return whether to continue.

        The first call, without steps, begins the warm-up. It lasts for at least one update.
        """
        now_s = self._clock()
        if self._began_s is None:
            self._began_s = now_s
        elif now_s - self._began_s >= WARM_UP_S and not self._has_enough:
            self._marks.append((now_s, steps))
        return not self._has_enough

    @property
    def _has_enough(self) -> bool:
        return len(self._marks) > 1 and self._marks[-1][0] - self._marks[0][0] >= self._seconds

    @property
    def rate(self) -> float:
        """Steps per CPU second. Raises RuntimeError if the work has ended too early."""
        if not self._has_enough:
            raise RuntimeError("the work has ended before it was measured")
        (first_s, first), (last_s, last) = self._marks[0], self._marks[-1]
        return (last - first) / (last_s - first_s)

    def time_once(self, work: Callable[[], object]) -> None:
        """Measure one call of a function without a warm-up, however short it is. That suits a new process."""
        self._seconds = 0
        self._marks = [(self._clock(), 0)]
        work()
        self._marks.append((self._clock(), 1))

    def repeat(self, work: Callable[[], object], steps: int = 1) -> None:
        """Measure a function, of which each call takes `steps`."""
        done = 0
        while self.note(done):
            work()
            done += steps
