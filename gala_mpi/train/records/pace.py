"""The speed of a run whose count of steps may rise only once in minutes. Local."""

from __future__ import annotations

from collections import deque

# A speed is that over at least so many seconds and so many steps of each simulator, where the run has had them.
OVER_S, OVER_STEPS = 30.0, 16
MARKS = 1024


class Pace:
    """At `now_s` the job's `simulators` have taken so many `steps`."""

    def __init__(self, now_s: float, steps: int, simulators: int) -> None:
        self._marks, self._least_steps = deque([(now_s, steps)], maxlen=MARKS), OVER_STEPS * simulators

    def note(self, now_s: float, steps: int) -> None:
        """Call often: only the instants at which the count has risen matter."""
        marks = self._marks
        if steps > marks[-1][1]:
            marks.append((now_s, steps))
            while now_s - marks[1][0] >= OVER_S and steps - marks[1][1] >= self._least_steps:
                marks.popleft()

    def steps_per_s(self, now_s: float) -> float:
        """Up to the last rise. It falls once the count has stood still for as long as it was measured."""
        (begin_s, before), (end_s, steps) = self._marks[0], self._marks[-1]
        return (steps - before) / max(end_s - begin_s, now_s - end_s, 1e-9)
