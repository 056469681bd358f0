"""The file conditions.json of a run: its latest evaluation in all operating conditions, in the form of stress.json."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from gala_mpi.runs.stress_tests import DEFEATS, Row, StressTest, listed
from gala_mpi.units import rounded

TRAINED = "trained"
UNSEEN = "unseen"


@dataclass(frozen=True)
class ConditionTest(StressTest):
    """An evaluation in all operating conditions. It has a row for each, whose `family` is TRAINED or UNSEEN."""

    file: ClassVar[str] = "conditions.json"
    heading: ClassVar[str] = "Operating conditions"
    subject: ClassVar[str] = "condition"

    def title(self, row: Row) -> str:
        """Return the condition's name, marked if it is unseen."""
        return f"{row.label} ({UNSEEN})" if row.family == UNSEEN else row.label

    @property
    def worst(self) -> Row | None:
        """The first condition with an error, else that of the judged controller's most failures, else of its lowest
        return.

        Returns of different durations name none, not even per step: a start's transient weighs more in a short episode.
        """
        if failed := [one for one in self.conditions if one.failure or not one.returns]:
            return failed[0]
        if (most := max(self.conditions, key=lambda one: one.failed_episodes)).failed_episodes:
            return most
        return min(self.conditions, key=lambda one: one.returns[0]) if len(self._durations) <= 1 else None

    @property
    def _durations(self) -> list[int]:
        return sorted({one.steps for one in self.conditions if one.steps})

    def worst_line(self) -> str:
        """Name the worst condition in a sentence."""
        worst = self.worst
        if worst is None:
            span = f"{self._durations[0]:,} to {self._durations[-1]:,} steps"
            return f"The conditions differ in duration ({span}), so their returns do not tell which is the worst."
        if worst.failure or worst.failed_episodes or not worst.returns:
            return f"The worst condition is {self.title(worst)}, where an episode failed."
        return f"The worst condition is {self.title(worst)}, with a mean return of {rounded(worst.returns[0])}."

    def failures(self) -> list[str]:
        """Return a line for each condition in which an episode failed."""
        return [f"In {one.label}, an episode failed for {one.failure}" for one in self.conditions if one.failure]

    def first_defeats(self) -> list[str]:
        """Return a line for each baseline that the judged controller falls behind, with the conditions in which it
        does.
        """
        defeats: dict[str, list[str]] = {}
        for row in self.conditions:
            for name in self.baselines_with(row, *DEFEATS):
                defeats.setdefault(name, []).append(self.title(row))
        return [f"It is behind {name} in {listed(titles)}." for name, titles in defeats.items()]
