"""The file stress.json of a run: its latest stress test. `eval --stress` writes it, the report reads it. Local.

Its names are only ever shown: nothing in it is imported or run.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, ClassVar, TypeVar

from gala_mpi.files import read_file, write_file
from gala_mpi.formats import NewerFormatError, check_format
from gala_mpi.runs.comparisons import BETTER, EQUAL, FAILS_MORE, UNDECIDED, WORSE, without_values

# Format 1 lacks the outcome FAILS_MORE and `failed_episodes`, and has the values of arguments.
FORMAT = 2
LARGEST_BYTES = 2**22
UNDISTURBED = "none"
# The gravest comes first.
VERDICTS = {
    WORSE: "behind",
    FAILS_MORE: "failing more often than",
    UNDECIDED: "undecided against",
    EQUAL: "equal to",
}
DEFEATS = (WORSE, FAILS_MORE)


def listed(names: Sequence[str]) -> str:
    """At least one name, as in "a, b and c"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


@dataclass(frozen=True)
class Row:
    """The mean return of each player under one disturbance, and the first player's `outcomes` against its baselines.

    Both are empty if it was `skipped`, which says why. Those of a `family` follow each other, the mildest first.
    `failure` names the players that met an error, and the first error. Both are empty then too, except in
    format 1. `steps` is the duration of an operating condition's episodes, or 0 if that is not known. A `note` is what
    its label leaves unsaid. `failed_episodes` counts those of the first player in which the plant failed.
    """

    family: str
    label: str
    returns: tuple[float, ...] = ()
    outcomes: tuple[str, ...] = ()
    skipped: str = ""
    failure: str = ""
    steps: int = 0
    note: str = ""
    failed_episodes: int = 0


@dataclass(frozen=True)
class StressTest:
    """The first of the `players` is judged against the last ones, its baselines. The first condition is undisturbed.

    `checkpoints` and `changes` are those of a `Comparison`.
    """

    file: ClassVar[str] = "stress.json"
    heading: ClassVar[str] = "Stress test"
    subject: ClassVar[str] = "disturbance"
    """What the rows differ in."""

    players: tuple[str, ...]
    conditions: tuple[Row, ...]
    greedy: bool
    episodes: int
    checkpoints: str = ""
    changes: str = ""

    def title(self, row: Row) -> str:
        """What a table calls the row."""
        return row.label

    def baselines_with(self, condition: Row, *outcomes: str) -> list[str]:
        """The baselines against which the first player has one of these outcomes."""
        baselines = self.players[len(self.players) - len(condition.outcomes) :]
        return [name for name, own in zip(baselines, condition.outcomes, strict=True) if own in outcomes]

    def verdict(self, condition: Row) -> str:
        """The gravest outcome of a condition, in words."""
        if condition.skipped:
            return f"not played: {condition.skipped}"
        if condition.failure:
            return "unknown: an episode failed"
        for outcome, words in VERDICTS.items():
            if names := self.baselines_with(condition, outcome):
                return f"{words} {listed(names)}"
        return "ahead" if condition.outcomes else ""

    def notes(self) -> list[str]:
        """The rows' notes, each once."""
        return list(dict.fromkeys(one.note for one in self.conditions if one.note))

    def failures(self) -> list[str]:
        """A line for each condition under which an episode failed."""
        return [f"With {one.label}, an episode failed for {one.failure}" for one in self.conditions if one.failure]

    def first_defeats(self) -> list[str]:
        """For each baseline that the first player falls behind: the mildest disturbance of each family that does it."""
        undisturbed, *others = self.conditions
        lines = []
        for name in dict.fromkeys(name for one in self.conditions for name in self.baselines_with(one, *DEFEATS)):
            mildest: dict[str, str] = {}
            for condition in others:
                if name in self.baselines_with(condition, *DEFEATS):
                    mildest.setdefault(condition.family, condition.label)
            if name in self.baselines_with(undisturbed, *DEFEATS):
                lines.append(f"It is behind {name} even without a disturbance.")
            else:
                lines.append(f"It first falls behind {name} with {', or with '.join(mildest.values())}.")
        return lines


T = TypeVar("T", bound=StressTest)


def write_stress_test(run: Path, run_id: str, test: StressTest) -> None:
    """Store it in place of the last one. Raises OSError, and NewerFormatError if a later version wrote the file."""
    try:
        read_test(type(test), run, run_id)
    except NewerFormatError:
        raise
    except ValueError:
        pass
    write_file(run / test.file, json.dumps({"format": FORMAT, "run_id": run_id, **asdict(test)}, indent=1).encode())


def read_test(kind: type[T], run: Path, run_id: str) -> T | None:
    """The run's test of this kind, if it has one. Raises OSError, and ValueError if the file is damaged or too new."""
    try:
        found = json.loads(read_file(run / kind.file, LARGEST_BYTES))
        check_format(found["format"], FORMAT)
        if found["run_id"] != run_id:
            return None
        players = tuple(map(str, found["players"]))
        conditions = tuple(_condition(one, len(players)) for one in found["conditions"])
        if not conditions[0].returns:
            raise ValueError("its first row has no returns")
        about = str(found["checkpoints"]), without_values(str(found["changes"]))
        return kind(players, conditions, bool(found["greedy"]), int(found["episodes"]), *about)
    except FileNotFoundError:
        return None
    except (LookupError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it is no table of returns") from error


def _condition(given: Any, players: int) -> Row:
    returns = tuple(map(float, given["returns"]))
    outcomes = tuple(given["outcomes"])
    skipped = str(given["skipped"])
    failure = str(given.get("failure", ""))
    counts = (0, players) if failure else (0 if skipped else players,)
    is_whole = len(returns) in counts and all(map(math.isfinite, returns))
    if not is_whole or len(outcomes) >= players or set(outcomes) - {BETTER, *VERDICTS}:
        raise ValueError("a condition's results do not fit the players")
    steps = int(given.get("steps", 0))
    note = str(given.get("note", ""))
    failed = int(given.get("failed_episodes", 0))
    return Row(str(given["family"]), str(given["label"]), returns, outcomes, skipped, failure, steps, note, failed)
