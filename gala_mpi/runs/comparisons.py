"""The file baselines.json of a run: how its policy did against baselines. `eval` writes it, the report reads it."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from gala_mpi.formats import Finite, JsonFile
from gala_mpi.runs.checkpoint import newest_checkpoints

COMPARISONS_FILE = "baselines.json"
# Format 1 lacks the numbers of failures and the outcome FAILS_MORE, and has the values of arguments.
FORMAT = 2
# The oldest comparisons give way.
MOST = 50
BETTER = "better"
WORSE = "worse"
UNDECIDED = "undecided"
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
    policy_return: Finite
    baseline_return: Finite
    low: Finite | None
    high: Finite | None
    checkpoints: str
    changes: str
    policy_failures: int = 0
    baseline_failures: int = 0

    @property
    def outcome(self) -> str:
        """What the returns and the failures say of the policy."""
        return outcome(self.low, self.high, self.policy_failures - self.baseline_failures)


class _Comparisons(msgspec.Struct):
    comparisons: list[Comparison]
    format: int = FORMAT

    def __post_init__(self) -> None:
        self.comparisons = self.comparisons[-MOST:]
        if self.format == 1:
            self.comparisons = [replace(one, changes=without_values(one.changes)) for one in self.comparisons]


_COMPARISONS = JsonFile(COMPARISONS_FILE, _Comparisons, FORMAT, largest_bytes=2**24)


def checkpoints_mark(run: Path) -> str:
    """Compute a digest of the names of all ranks' newest checkpoints. It changes when the run trains on."""
    names = " ".join(f"{path.parent.name}/{path.name}" for path in newest_checkpoints(run))
    return hashlib.sha256(names.encode()).hexdigest()[:16]


def read_comparisons(run: Path, run_id: str) -> list[Comparison]:
    """Read the run's comparisons, the oldest first. Raises OSError, and ValueError for a damaged or too new file."""
    stored = _COMPARISONS.read(run, run_id)
    return stored.comparisons if stored else []


def add_comparisons(run: Path, run_id: str, new: Sequence[Comparison]) -> None:
    """Store comparisons, each in place of those that it outdates.

    A damaged file is replaced. Raises OSError, and NewerFormatError if a later version wrote the file.
    """
    stored = _COMPARISONS.read_if_intact(run, run_id) or _Comparisons([])
    current = [old for old in stored.comparisons if not any(_outdates(one, old) for one in new)]
    _COMPARISONS.write(run, _Comparisons([*current, *new]), run_id)


def _outdates(new: Comparison, old: Comparison) -> bool:
    """Return whether both are the same trial, and `old` is of an earlier policy, or of the same on no more episodes."""
    if (new.baseline, new.greedy, new.changes) != (old.baseline, old.greedy, old.changes):
        return False
    return new.checkpoints != old.checkpoints or (new.policy == old.policy and new.episodes >= old.episodes)
