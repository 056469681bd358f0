"""The speed of a run whose count of steps may rise only once in minutes."""

from __future__ import annotations

from collections import deque

# The least that a speed is measured over, in seconds and in steps of each simulator, once the run has had them.
OVER_S = 30.0
OVER_STEPS = 16
MARKS = 1024


class SpeedEstimate:
    """The speed of a run whose count of steps may rise only once in minutes.

    It starts at the time `now_s`, when the job's `simulators` have taken `steps` steps.
    """

    def __init__(self, now_s: float, steps: int, simulators: int) -> None:
        self._marks = deque([(now_s, steps)], maxlen=MARKS)
        self._least_steps = OVER_STEPS * simulators

    def note(self, now_s: float, steps: int) -> None:
        """Note the count of steps. Call it often, since the instants at which the count has risen matter."""
        marks = self._marks
        if steps > marks[-1][1]:
            marks.append((now_s, steps))
            while now_s - marks[1][0] >= OVER_S and steps - marks[1][1] >= self._least_steps:
                marks.popleft()

    def steps_per_s(self, now_s: float) -> float:
        """Return the speed up to the last rise. It falls once the count has stood still for as long as it was
        measured.
        """
        (begin_s, before) = self._marks[0]
        (end_s, steps) = self._marks[-1]
        return (steps - before) / max(end_s - begin_s, now_s - end_s, 1e-9)
