"""What a check found: OK, WARN or FAIL in one line, with the setting that mends it; and how findings are shown.

OK: nothing to do. WARN: a run works, but slower than it could, or with a risk. FAIL: a run breaks, or is not
the run that was meant.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

OK = "OK"
WARN = "WARN"
FAIL = "FAIL"


@dataclass(frozen=True)
class Finding:
    """One finding. `check` is GROUP.SUBJECT; `values` are what was measured, as JSON; no `ranks`: the whole job.

    Raises ValueError for a WARN or FAIL without a `fix`.
    """

    check: str
    status: str
    message: str
    fix: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)
    ranks: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        if self.status != OK and not self.fix:
            raise ValueError(f"{self.check}: {self.status} needs a fix")


def merge(findings: Iterable[Finding]) -> list[Finding]:
    """Merge the findings that differ in their ranks alone, and keep their order."""
    merged: dict[str, Finding] = {}
    for finding in findings:
        key = json.dumps([finding.check, finding.status, finding.message, finding.fix, finding.values])
        if key in merged:
            ranks = tuple(sorted({*merged[key].ranks, *finding.ranks}))
            merged[key] = dataclasses.replace(merged[key], ranks=ranks)
        else:
            merged[key] = finding
    return list(merged.values())
