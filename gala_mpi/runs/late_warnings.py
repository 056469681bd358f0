"""The files warnings/segment-S-rank-R.json of a run: what a rank warned of while it had no open file of metrics."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from gala_mpi.files import first_line
from gala_mpi.formats import JsonFile

FOLDER = "warnings"
FILE_NAME = re.compile(r"segment-(\d{1,9})-rank-(\d{5,9})\.json")
MOST = 100


def without_surrogates(texts: Sequence[str]) -> list[str]:
    """Replace lone surrogates, as in the name of a file, which could not be printed."""
    return [text.encode(errors="replace").decode() for text in texts]


class _Warnings(msgspec.Struct):
    warnings: list[str]

    def __post_init__(self) -> None:
        self.warnings = without_surrogates(self.warnings[:MOST])


def _rank_file(name: str) -> JsonFile[_Warnings]:
    return JsonFile(f"{FOLDER}/{name}", _Warnings, format=1)


def write_late_warnings(run: Path, segment: int, rank: int, texts: Sequence[str]) -> None:
    """Store the first MOST texts in place of the rank's earlier ones. Raises OSError.

    Args:
        run: The run's folder.
        segment: The number of this start.
        rank: The rank that warned.
        texts: Its warnings, the oldest first.
    """
    (run / FOLDER).mkdir(exist_ok=True)
    _rank_file(f"segment-{segment}-rank-{rank:05d}.json").write(run, _Warnings(list(texts)))


def read_late_warnings(run: Path, warn: Callable[[str], None]) -> Iterator[tuple[int, int, str]]:
    """Yield the segment, the rank and the text of each warning. A file that cannot be read is named by `warn`."""
    for path in sorted((run / FOLDER).glob("*.json")):
        if not (name := FILE_NAME.fullmatch(path.name)):
            continue
        try:
            stored = _rank_file(path.name).read(run)
        except (OSError, ValueError) as error:
            warn(f"{path}: cannot be read ({first_line(error)})")
            continue
        if stored:
            yield from ((int(name[1]), int(name[2]), text) for text in stored.warnings)
