"""The file baselines.json of a run: how its policy did against baselines. `eval` writes it, the report reads it. Local.

Its names are only ever shown: nothing in it is imported or run.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, get_args, get_type_hints

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import NewerFormatError, check_format
from gala_mpi.storage.checkpoint import CheckpointError, CheckpointFolder, ranks_with_checkpoints

COMPARISONS_FILE = "baselines.json"
FORMAT = 1
LARGEST_BYTES = 2**24
# The oldest give way.
MOST = 50
BETTER, WORSE, UNDECIDED = "better", "worse", "undecided"
EQUAL = "equal"


def outcome(low: float | None, high: float | None) -> str:
    """What the confidence interval of a difference of returns says of the first of the two."""
    if low == high == 0:
        return EQUAL
    if low is None or high is None or low <= 0 <= high:
        return UNDECIDED
    return BETTER if low > 0 else WORSE


@dataclass(frozen=True)
class Comparison:
    """The mean returns of a policy and a baseline over the same episodes.

    `low` and `high` bound their difference with 95 % confidence; one episode has no such interval, and they are equal
    if every episode gave the same difference. `checkpoints` is the run's `checkpoints_mark` at the time. `changes`
    names what made the environment another than the run's.
    """

    baseline: str
    policy: str
    update: int
    greedy: bool
    episodes: int
    seed: int
    policy_return: float
    baseline_return: float
    low: float | None
    high: float | None
    checkpoints: str
    changes: str


def checkpoints_mark(run: Path) -> str:
    """A digest of the names of all ranks' newest checkpoints: it changes when the run trains on."""
    try:
        newest = [
            path for rank in ranks_with_checkpoints(run) for path in CheckpointFolder(run, rank).newest_first()[:1]
        ]
    except (CheckpointError, OSError):
        newest = []
    return hashlib.sha256(" ".join(f"{path.parent.name}/{path.name}" for path in newest).encode()).hexdigest()[:16]


def read_comparisons(run: Path, run_id: str) -> list[Comparison]:
    """Those of this run, the oldest first. Raises OSError, and ValueError if the file is damaged or too new."""
    try:
        found = json.loads(read_file(run / COMPARISONS_FILE, LARGEST_BYTES))
    except FileNotFoundError:
        return []
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    check_format(found.get("format") if isinstance(found, dict) else None, FORMAT)
    if not isinstance(found.get("comparisons"), list):
        raise ValueError("it has no list of comparisons")
    return [_checked(one) for one in found["comparisons"][-MOST:]] if found.get("run_id") == run_id else []


def _checked(given: Any) -> Comparison:
    hints = get_type_hints(Comparison)
    for name, hint in hints.items():
        value = given.get(name, ...) if isinstance(given, dict) else ...
        if type(value) not in (get_args(hint) or (hint,)) or (type(value) is float and not math.isfinite(value)):
            raise ValueError(f"a comparison has no valid {name}")
    return Comparison(**{name: given[name] for name in hints})


def add_comparisons(run: Path, run_id: str, new: Sequence[Comparison]) -> None:
    """Store them, each in place of the one with the same baseline, kind of actions and environment.

    A damaged file is replaced. Raises OSError, and NewerFormatError if a later version wrote the file.
    """
    try:
        earlier = read_comparisons(run, run_id)
    except NewerFormatError:
        raise
    except ValueError:
        earlier = []
    kept: dict[tuple[str, bool, str], Comparison] = {}
    for one in (*earlier, *new):
        kept.pop(key := (one.baseline, one.greedy, one.changes), None)
        kept[key] = one
    content = {"format": FORMAT, "run_id": run_id, "comparisons": [asdict(one) for one in kept.values()][-MOST:]}
    write_file(run / COMPARISONS_FILE, json.dumps(content, indent=1).encode())
