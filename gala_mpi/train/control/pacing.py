"""How often a rank mixes within a rollout: at every chance while that is cheap, else as often as time allows."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

# A mix of up to so many seconds is never left out.
CHEAP_S = 1e-3
# Slower ones are followed by so many times their duration of other work: they take a quarter of the time.
WORK_PER_MIX = 3
# The quickest of so many mixes counts, as the others may have been preempted.
REMEMBERED = 3


class MixPacer:
    """Local. `clock` gives seconds."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock, self._next_s = clock, clock()
        self._durations_s = deque([0.0], maxlen=REMEMBERED)

    def due(self) -> bool:
        """Whether to take this chance."""
        return self._clock() >= self._next_s

    def note(self, duration_s: float) -> None:
        """A mix of this duration has just ended."""
        self._durations_s.append(duration_s)
        if (cost_s := min(self._durations_s)) > CHEAP_S:
            self._next_s = self._clock() + WORK_PER_MIX * cost_s
