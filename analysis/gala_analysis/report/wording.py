"""A verdict, and the words in which verdicts name ranks and times."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

# Of many ranks or instants, this many are named.
NAMED = 5
TOO_EARLY = "Too early to tell"
BEGINS_LATE = "The files of the first start are missing"


@dataclass(frozen=True)
class Verdict:
    """An answer: `tone` is good, look (at it), bad or unknown; `head` says it in some words, `more` why."""

    tone: str
    head: str
    more: str = ""


def listed(ranks: Iterable[int]) -> str:
    """Name ranks; of many, the first few."""
    ranks = list(ranks)
    names = [*map(str, ranks[:NAMED]), *([f"{len(ranks) - NAMED} more"] if len(ranks) > NAMED else [])]
    return f"Rank {names[0]}" if len(names) == 1 else f"Ranks {', '.join(names[:-1])} and {names[-1]}"


def clock_time(seconds: float) -> str:
    """Format an instant of the run, as people say it."""
    length = lasting(seconds)
    return f"minute {length.removesuffix(' min')}" if " h " not in length and length.endswith(" min") else length


def lasting(seconds: float) -> str:
    """Format a length of time."""
    if seconds < 180:
        return f"{seconds:.0f} s"
    if seconds < 600:
        return f"{seconds / 60:.2g} min"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes:02d} min" if hours else f"{minutes} min"
