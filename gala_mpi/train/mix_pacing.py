"""How often a rank mixes within a rollout: at every chance while that is cheap, else as often as time allows."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

# A mix of up to this duration is never left out.
CHEAP_S = 1e-3
# Slower ones are followed by this multiple of their duration in other work, so they take a quarter of the time.
WORK_PER_MIX = 3
# The quickest of this number of mixes counts, as the others may have been preempted.
REMEMBERED = 3


class MixPacer:
    """Spaces out the mixes within an update once they are slow. The `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._next_s = clock()
        self._durations_s = deque([0.0], maxlen=REMEMBERED)

    def due(self) -> bool:
        """Return whether to take this chance to mix."""
        return self._clock() >= self._next_s

    def note(self, duration_s: float) -> None:
        """Note the duration of a mix that has just ended."""
        self._durations_s.append(duration_s)
        if (cost_s := min(self._durations_s)) > CHEAP_S:
            self._next_s = self._clock() + WORK_PER_MIX * cost_s
