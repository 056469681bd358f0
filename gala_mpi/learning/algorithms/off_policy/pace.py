"""The number of a rank's gradient steps. Local."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Quota:
    """How many gradient steps a rank must have taken since its start, and how many it may.

    The floor goes by its own steps times the ranks, so a slow learner slows down its own simulators, and nobody else's.
    The cap goes by the transitions that have reached it, if those are more.
    """

    floor: float
    cap: float
    estimated: float = 0.0
    received: int = 0

    @property
    def must(self) -> int:
        return int(self.floor * self.estimated)

    @property
    def may(self) -> int:
        return int(self.cap * max(self.estimated, self.received)) if self.cap > self.floor else self.must
