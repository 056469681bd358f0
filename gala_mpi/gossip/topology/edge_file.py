"""The rows of an edge list file, as people, networkx, `numpy.savetxt`, pandas and spreadsheets write them. Local.

Cells are separated by spaces, tabs, commas or semicolons. Blank rows and `#` comments are skipped. A header names the
columns, in any order, and may have a title above it. Without one they are `source target [weight]`, or `source target`
and networkx's dictionary of attributes. Whether the rows make a usable graph is checked by `edge_list`.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from pathlib import Path

from gala_mpi.errors import ConfigError
from gala_mpi.text_files import excerpt, read_lines

LARGEST_BYTES = 2**28
# The complete graph over 1,024 ranks has slightly fewer.
MOST_EDGES = 2**20
MOST_TITLE_LINES = 20
COLUMNS = {
    **dict.fromkeys(("source", "src", "from", "sender", "origin", "u", "i", "1"), "source"),
    **dict.fromkeys(("target", "tgt", "dst", "dest", "destination", "to", "receiver", "v", "j", "2"), "target"),
    **dict.fromkeys(("weight", "weights", "w"), "weight"),
}
# Numbers in columns of these names are certainly no weights.
ROW_LABELS = ("", "index", "key", "label", "row", "edge", "no", "unnamed0")
NUMBER = re.compile(r"[-+]?\.?\d[\d.,]*(e[-+]?\d+)?", re.IGNORECASE)
PLAIN = re.compile(r"[\d.e+\-\s]*")
ATTRIBUTES = re.compile(r"([^#{]*)\{(.*)\}\"?\s*(#.*)?")
# NumPy 2 prints its scalars as np.float64(0.5).
WEIGHT = re.compile(r"""["']weight["']+\s*:\s*(?:np\.\w+\()?["']*([^,)"']*)""", re.IGNORECASE)


def edge_rows(path: Path) -> Iterator[tuple[str, list[str]]]:
    """For each edge its place, for messages, and its cells: source, target and perhaps weight. Raises ConfigError."""
    header: list[str] | None = None
    titles: list[str] = []
    edges = 0
    for place, cells in _rows(path):
        if not edges and header is None:
            if header := _header(place, cells):
                continue
            if not NUMBER.fullmatch(_trimmed(cells)[0]) and len(titles) < MOST_TITLE_LINES:
                titles.append(place)
                continue
            if titles:
                break
        edges += 1
        if edges > MOST_EDGES:
            reason = f"{path} has more than {MOST_EDGES:,} edges; use a sparser graph or a built-in topology"
            raise ConfigError.because("topology", reason)
        yield place, _trimmed(cells) if header is None else _by_name(place, cells, header)
    if titles and header is None:
        raise ConfigError("topology", titles[0], "an edge in rank numbers, or a header `source,target[,weight]`")


def _rows(path: Path) -> Iterator[tuple[str, list[str]]]:
    name = str(path)
    try:
        for number, line in enumerate(read_lines(path, LARGEST_BYTES), start=1):
            if line and any(cells := _cells(line)):
                yield f"{name}, line {number}: {excerpt(line.strip())}", cells
    except (OSError, ValueError, csv.Error) as error:
        raise ConfigError("topology", name, f"a text file that can be read ({error})") from error


def _cells(line: str) -> list[str]:
    if "\t" not in line and PLAIN.fullmatch(line):
        return line.split()
    if found := ATTRIBUTES.fullmatch(line):
        return _cells(found[1].rstrip(' \t,;"')) + WEIGHT.findall(found[2])
    # A comment follows a space or a number; after a delimiter, `#` begins a cell such as a colour.
    line = re.split(r'^"#|(?<![,;"])#', line, maxsplit=1)[0]
    delimiter = next((mark for mark in ";|\t," if mark in line), " ")
    cells = [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])]
    # A comma that separates no cells is a decimal comma.
    return [cell.replace(",", ".") for cell in cells]


def _header(place: str, cells: list[str]) -> list[str] | None:
    """The names of the columns, if this row is a header."""
    words = [re.sub(r"[\W_]|rank|node|id$", "", cell.lower()) for cell in cells]
    names = [COLUMNS.get(word, word) for word in words]
    if "source" not in names or "target" not in names or any(map(NUMBER.fullmatch, cells)):
        return None
    if any(names.count(name) > 1 for name in COLUMNS.values()):
        raise ConfigError("topology", place, "a header that names source, target and weight once each")
    return names


def _trimmed(cells: list[str]) -> list[str]:
    """Cells without a header: columns may be aligned by several tabs, or by both tabs and spaces."""
    return " ".join(cells).split()


def _by_name(place: str, cells: list[str], header: list[str]) -> list[str]:
    if any(cells[len(header) :]):
        raise ConfigError("topology", place, f"at most the {len(header)} columns that the header names")
    row = dict(zip(header, cells, strict=False))
    if row.get("type", "").lower() == "undirected":
        raise ConfigError("topology", place, "directed edges: list an undirected edge in both directions")
    if "weight" not in header:
        for name, cell in row.items():
            if name not in ("source", "target", *ROW_LABELS) and NUMBER.fullmatch(cell):
                allowed = f"no numbers in the unknown column {excerpt(name)!r}: rename it to `weight`, or remove it"
                raise ConfigError("topology", place, allowed)
    return [row.get("source", ""), row.get("target", ""), *filter(None, [row.get("weight")])]
