"""The rows of an edge list file, as people, networkx, `numpy.savetxt`, pandas and spreadsheets write them.

A header names the columns, in any order, and may have a title above it. Without one they are `source target [weight]`.
"""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from gala_mpi.errors import ConfigError
from gala_mpi.text_files import excerpt, read_text

# The complete graph over 1,024 ranks fits, with weights of 18 digits.
LARGEST_BYTES = 2**27
MOST_EDGES = 2**20
HEAD_LINES = 20
COLUMNS = {
    **dict.fromkeys(("source", "src", "from", "sender", "origin", "u", "i", "1"), "source"),
    **dict.fromkeys(("target", "tgt", "dst", "dest", "destination", "to", "receiver", "v", "j", "2"), "target"),
    **dict.fromkeys(("weight", "weights", "w"), "weight"),
}
# The weight in networkx's dictionary of attributes. NumPy 2 prints its scalars as np.float64(0.5).
WEIGHT = re.compile(r"""["']weight["']+\s*:\s*(?:np\.\w+\()?["']*([^,)}"']*)""", re.IGNORECASE)


def edge_rows(path: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield each edge's place, for messages, and its cells: source, target and perhaps weight. Raises ConfigError."""
    try:
        text = read_text(path, LARGEST_BYTES)
        head = text.split("\n", HEAD_LINES)[:HEAD_LINES]
        titles = itertools.takewhile(lambda line: not re.match(r"[\d.]+[\s,;]+\d", line), head)
        headers = ((number, _names(line)) for number, line in enumerate(titles, start=1))
        start, header = next((one for one in headers if {"source", "target"} <= set(one[1])), (0, []))
        edge_count = itertools.count(1)
        for number, line in enumerate(io.StringIO(text), start=1):
            if number > start and any(cells := _cells(line.rstrip())):
                if next(edge_count) > MOST_EDGES:
                    raise ConfigError.because("topology", f"{path} has more than {MOST_EDGES:,} edges; use fewer")
                place = f"{path}, line {number}: {excerpt(line.strip())}"
                yield place, _by_name(place, cells, header) if header else " ".join(cells).split()
    except (OSError, ValueError, csv.Error) as error:
        raise ConfigError("topology", str(path), f"a text file that can be read ({error})") from error


def _cells(line: str) -> list[str]:
    # A comment follows a space or a number; after a delimiter, `#` begins a cell such as a colour.
    edge = re.split(r'^"#|(?<![,;"])#|"?\{', line, maxsplit=1)[0]
    delimiter = next((mark for mark in ";|\t," if mark in edge), " ")
    cells = next(csv.reader([edge], delimiter=delimiter, skipinitialspace=True), [])
    # A comma that separates no cells is a decimal comma.
    return [cell.strip().replace(",", ".") for cell in cells] + (WEIGHT.findall(line) if cells else [])


def _names(line: str) -> list[str]:
    words = [re.sub(r"[\W_]|rank|node|id$", "", cell.lower()) for cell in _cells(line) if not cell.isdigit()]
    return [COLUMNS.get(word, word) for word in words]


def _by_name(place: str, cells: list[str], header: list[str]) -> list[str]:
    if any(cells[len(header) :]) or any(header.count(name) > 1 for name in ("source", "target", "weight")):
        raise ConfigError("topology", place, f"at most the {len(header)} columns that the header names, once each")
    row = dict(zip(header, cells, strict=False))
    if row.get("type", "").lower() == "undirected":
        raise ConfigError("topology", place, "directed edges: list an undirected edge in both directions")
    # Whole numbers may be labels of rows, and are no weights.
    for name, cell in row.items():
        if name not in COLUMNS and "weight" not in row and re.fullmatch(r"\d*\.\d+|\d+e-\d+", cell):
            allowed = f"no numbers in the unknown column {excerpt(name)!r}: rename it to `weight`, or remove it"
            raise ConfigError("topology", place, allowed)
    return [row.get("source", ""), row.get("target", ""), *filter(None, [row.get("weight")])]
