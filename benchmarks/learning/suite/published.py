"""What the generated tables of the manual share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from harness.launch import ROOT

RESULTS = ROOT / "benchmarks" / "results"


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
