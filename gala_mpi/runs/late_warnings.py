"""The files warnings/segment-S-rank-R.json of a run: what a rank warned of while it had no open file of metrics."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from gala_mpi.files import first_line, read_file, write_file
from gala_mpi.formats import check_format

FOLDER = "warnings"
FORMAT = 1
FILE_NAME = re.compile(r"segment-(\d{1,9})-rank-(\d{5,9})\.json")
MOST = 100
LARGEST_BYTES = 2**20


def write_late_warnings(run: Path, segment: int, rank: int, texts: Sequence[str]) -> None:
    """Store the first MOST texts in place of the rank's earlier ones. Raises OSError."""
    (run / FOLDER).mkdir(exist_ok=True)
    content = {"format": FORMAT, "warnings": texts[:MOST]}
    write_file(run / FOLDER / f"segment-{segment}-rank-{rank:05d}.json", json.dumps(content, indent=1).encode())


def read_late_warnings(run: Path, warn: Callable[[str], None]) -> Iterator[tuple[int, int, str]]:
    """Yield the segment, the rank and the text of each warning. A file that cannot be read is named by `warn`."""
    for path in sorted((run / FOLDER).glob("*.json")):
        if not (name := FILE_NAME.fullmatch(path.name)):
            continue
        try:
            texts = _texts_in(json.loads(read_file(path, LARGEST_BYTES)))
        except (OSError, ValueError, RecursionError) as error:
            warn(f"{path}: cannot be read ({first_line(error)})")
            continue
        yield from ((int(name[1]), int(name[2]), text) for text in texts)


def _texts_in(content: object) -> list[str]:
    if not isinstance(content, dict):
        raise ValueError("it is not a JSON object")
    check_format(content.get("format"), FORMAT)
    texts = content.get("warnings")
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise ValueError("it has no list of warnings")
    return [text.encode(errors="replace").decode() for text in texts[:MOST]]
