"""Files of results, with a line of JSON for each run."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

Record = TypeVar("Record")


def read_as(kind: type[Record], path: Path) -> list[Record]:
    """The runs in a file, if it exists. Raises ValueError."""
    runs = []
    for number, line in enumerate(path.read_text().splitlines() if path.exists() else [], 1):
        try:
            runs.append(kind(**json.loads(line)))
        except (TypeError, ValueError):
            raise ValueError(f"line {number} of {path} is not a result; delete it, or give another --out") from None
    return runs


def append(path: Path, run: Any) -> None:
    """Add a run, which is a dataclass, by a single write."""
    with path.open("a") as file:
        file.write(json.dumps(asdict(run)) + "\n")
