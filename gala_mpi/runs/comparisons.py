"""The file baselines.json of a run: how its policy did against baselines. `eval` writes it, the report reads it. Local.

Its names are only ever shown: nothing in it is imported or run.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, get_args, get_type_hints

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import NewerFormatError, check_format
from gala_mpi.runs.checkpoint import CheckpointError, CheckpointFolder, ranks_with_checkpoints

COMPARISONS_FILE = "baselines.json"
# Format 1 lacks the failures, and has the values of arguments.
FORMAT = 2
LARGEST_BYTES = 2**24
# The oldest give way.
MOST = 50
BETTER, WORSE, UNDECIDED = "better", "worse", "undecided"
EQUAL = "equal"
FAILS_MORE = "fails more often"
# An option, and its argument key=value as `shlex.quote` writes it. The second group is the key.
ARGUMENT = re.compile(r"""(--env-kwargs|--condition) (?='?([^=\s']+)=)(?:'[^']*'|"'"|[^\s'"])+""")


def outcome(low: float | None, high: float | None, more_failures: int = 0) -> str:
    """Judge the first of two controllers. Whichever fails more often is never the better one.

    Args:
        low: The lower end of the confidence interval of its mean return minus the other's, if there is one.
        high: The upper end.
        more_failures: Its failed episodes minus the other's.
    """
    if high is not None and high < 0:
        return WORSE if more_failures >= 0 else UNDECIDED
    if more_failures > 0:
        return FAILS_MORE
    if low is not None and low > 0:
        return BETTER
    return EQUAL if low == high == 0 and not more_failures else UNDECIDED


def without_values(changes: str) -> str:
    """Remove the values of --env-kwargs and --condition, which may be secret, from the `changes` of format 1."""
    return ARGUMENT.sub(r"\1 \2", changes)


@dataclass(frozen=True)
class Comparison:
    """The mean returns of a policy and a baseline over the same episodes.

    `low` and `high` bound their difference with 95 % confidence; one episode has no such interval, and they are equal
    if every episode gave the same difference. `checkpoints` is the run's `checkpoints_mark` at the time. `changes`
    names what made the environment another than the run's. The failures are numbers of episodes.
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
    policy_failures: int = 0
    baseline_failures: int = 0

    @property
    def outcome(self) -> str:
        """What the returns and the failures say of the policy."""
        return outcome(self.low, self.high, self.policy_failures - self.baseline_failures)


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
    if found.get("run_id") != run_id:
        return []
    stored = found["comparisons"][-MOST:]
    return [_upgraded(one) if found["format"] == 1 else _checked(one) for one in stored]


def _upgraded(given: Any) -> Comparison:
    added = {"policy_failures": 0, "baseline_failures": 0}
    one = _checked(given | added if isinstance(given, dict) else given)
    return replace(one, changes=without_values(one.changes))


def _checked(given: Any) -> Comparison:
    hints = get_type_hints(Comparison)
    for name, hint in hints.items():
        value = given.get(name, ...) if isinstance(given, dict) else ...
        if type(value) not in (get_args(hint) or (hint,)) or (type(value) is float and not math.isfinite(value)):
            raise ValueError(f"a comparison has no valid {name}")
    return Comparison(**{name: given[name] for name in hints})


def add_comparisons(run: Path, run_id: str, new: Sequence[Comparison]) -> None:
    """Store them, each in place of those that it outdates.

    A damaged file is replaced. Raises OSError, and NewerFormatError if a later version wrote the file.
    """
    try:
        earlier = read_comparisons(run, run_id)
    except NewerFormatError:
        raise
    except ValueError:
        earlier = []
    kept = [old for old in earlier if not any(_outdates(one, old) for one in new)]
    content = {"format": FORMAT, "run_id": run_id, "comparisons": [asdict(one) for one in (*kept, *new)][-MOST:]}
    write_file(run / COMPARISONS_FILE, json.dumps(content, indent=1).encode())


def _outdates(new: Comparison, old: Comparison) -> bool:
    """Whether both are the same trial, and `old` is of an earlier policy, or of the same one on no more episodes."""
    if (new.baseline, new.greedy, new.changes) != (old.baseline, old.greedy, old.changes):
        return False
    return new.checkpoints != old.checkpoints or (new.policy == old.policy and new.episodes >= old.episodes)
