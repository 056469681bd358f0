"""The file stress.json of a run: its latest stress test. `eval --stress` writes it, the report reads it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar, TypeVar

from gala_mpi.formats import Finite, JsonFile
from gala_mpi.runs.comparisons import BETTER, EQUAL, FAILS_MORE, FORMAT, UNDECIDED, WORSE, without_values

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
    """Join one or more names, as in "a, b and c"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


@dataclass(frozen=True)
class Row:
    """The results under one disturbance or operating condition.

    Attributes:
        family: The kind of disturbance. Rows of one family follow each other, the mildest first.
        label: Its name in a table.
        returns: The mean return of each controller. It is empty if the row was skipped, or, since format 2, failed.
        outcomes: The first controller's outcome against each baseline; empty where `returns` is.
        skipped: Why the row was not evaluated.
        failure: The controllers that met an error, and the first error.
        steps: The duration of an operating condition's episodes, or 0 if that is not known.
        note: What the label leaves unsaid.
        failed_episodes: The first controller's episodes in which the plant failed.
    """

    family: str
    label: str
    returns: tuple[Finite, ...] = ()
    outcomes: tuple[str, ...] = ()
    skipped: str = ""
    failure: str = ""
    steps: int = 0
    note: str = ""
    failed_episodes: int = 0


@dataclass(frozen=True)
class StressTest:
    """A table of returns under disturbances, whose first row is undisturbed.

    `players` names the controllers: the first is judged against the last ones, its baselines. `checkpoints` and
    `changes` mean the same as in a `Comparison`.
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
        """Return what a table calls the row."""
        return row.label

    def baselines_with(self, condition: Row, *outcomes: str) -> list[str]:
        """List the baselines against which the judged controller has one of these outcomes."""
        baselines = self.players[len(self.players) - len(condition.outcomes) :]
        return [name for name, own in zip(baselines, condition.outcomes, strict=True) if own in outcomes]

    def verdict(self, condition: Row) -> str:
        """Put the gravest outcome of a condition into words."""
        if condition.skipped:
            return f"skipped: {condition.skipped}"
        if condition.failure:
            return "unknown: an episode failed"
        for outcome, words in VERDICTS.items():
            if names := self.baselines_with(condition, outcome):
                return f"{words} {listed(names)}"
        return "ahead" if condition.outcomes else ""

    def notes(self) -> list[str]:
        """List the rows' notes, each once."""
        return list(dict.fromkeys(one.note for one in self.conditions if one.note))

    def failures(self) -> list[str]:
        """Return a line for each condition under which an episode failed."""
        return [f"With {one.label}, an episode failed for {one.failure}" for one in self.conditions if one.failure]

    def first_defeats(self) -> list[str]:
        """Return a line for each baseline that the judged controller falls behind.

        It names the mildest disturbance of each family under which that happens.
        """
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


def _test_file(kind: type[T]) -> JsonFile[T]:
    return JsonFile(kind.file, kind, FORMAT, largest_bytes=2**22)


def write_stress_test(run: Path, run_id: str, test: StressTest) -> None:
    """Store a test in place of the last one. Raises OSError, and NewerFormatError if a later version wrote the file."""
    file = _test_file(type(test))
    # This refuses a newer file.
    file.read_if_intact(run, run_id)
    file.write(run, test, run_id)


def read_test(kind: type[T], run: Path, run_id: str) -> T | None:
    """Read the run's test of this kind, if it has one. Raises OSError, and ValueError for a damaged or too new file."""
    if (test := _test_file(kind).read(run, run_id)) is None:
        return None
    if not test.conditions or not test.conditions[0].returns:
        raise ValueError("its first row has no returns")
    if not all(_fits(row, len(test.players)) for row in test.conditions):
        raise ValueError("a condition's results do not fit the controllers")
    return replace(test, changes=without_values(test.changes))


def _fits(row: Row, controllers: int) -> bool:
    """Return whether a row has a return for each controller unless it has a reason not to, and valid outcomes."""
    counts = (0, controllers) if row.failure else (0 if row.skipped else controllers,)
    return len(row.returns) in counts and len(row.outcomes) < controllers and set(row.outcomes) <= {BETTER, *VERDICTS}
