"""What has happened in a run, as its ranks tell it in their tables of events."""

from __future__ import annotations

from dataclasses import dataclass, field

from gala_mpi.diagnostics.watch.rank_file import Found
from gala_mpi.diagnostics.watch.view import PLAIN, Event

# What happens to several ranks within so long, or is told by several, is one event.
TOGETHER_S, KEPT = 15.0, 200


@dataclass
class _Group:
    time_s: float
    ranks: set[int] = field(default_factory=set)


class Events:
    """The last events of a run."""

    def __init__(self) -> None:
        # By kind, and what was said.
        self._groups: dict[tuple[str, str], list[_Group]] = {}

    def newest_last(self) -> tuple[Event, ...]:
        """The last KEPT of them."""
        events = [
            Event(group.time_s, kind, tuple(sorted(group.ranks)), said)
            for (kind, said), groups in self._groups.items()
            for group in groups
        ]
        return tuple(sorted(events, key=lambda event: event.time_s)[-KEPT:])

    def note(self, time_s: float, kind: str, rank: int, said: str = "") -> None:
        """Note what has happened to a rank."""
        groups = self._groups.setdefault((kind, "" if kind in PLAIN else said), [])
        near = next((group for group in reversed(groups) if abs(group.time_s - time_s) <= TOGETHER_S), None)
        if near is None:
            near = _Group(time_s)
            groups.append(near)
        near.ranks.add(rank)

    def note_rows(self, before: Found | None, found: Found) -> None:
        """Note what a rank's file tells that it did not tell before."""
        new = found.events_in_all - (0 if before is None else before.events_in_all)
        for row in found.events[-new:] if new else ():
            kind, said = (row[name].decode(errors="replace") for name in ("kind", "text"))
            self.note(float(row["time_s"]), kind, int(row["rank"]), said)
