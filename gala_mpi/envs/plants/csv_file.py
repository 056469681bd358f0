"""The table in a CSV file, between its titles and its notes. pandas splits it into cells. Errors are ValueError."""

from __future__ import annotations

import csv
import io
import itertools
import math
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from gala_mpi.envs.plants.tables import SECONDS
from gala_mpi.text_files import excerpt, read_text

LARGEST_BYTES = 2**27
HEAD_LINES = 200
TIME_NAME = re.compile(rf"(?:time|timestamp|date|date[ _]?time|(?-i:t)(?=.))(?:[ _/]+({'|'.join(SECONDS)}))?", re.I)
TIME_UNITS = SECONDS | {"us": 1e-6, "ns": 1e-9, "seconds": 1.0, "minutes": 60.0, "hours": 3600.0, "days": 86400.0}
# Brackets with only digits, directly after a name, are an array's index.
WITH_UNIT = re.compile(r"(?!der\([^()]*\)$)(.{1,200}?)(?: ?\[(?![0-9,]+\])([^\[\]]*)\]| \[(1)\]| ?\((.*)\))")
# A number, a date or a clock, which is no name.
VALUE = re.compile(r"[-+.,]?\d[^a-df-su-z]*")
# A row has a digit that is no part of a unit such as m2 or 1/s.
ROW = re.compile(r"\d\d|^\W*\d|(?<![\w^-])[02-9]")
# A spreadsheet's errors, such as #N/A and #DIV/0!, are missing values.
COMMENT = re.compile(r"#(?!N/A|NV\b|[A-Z/0]+[!?]|#+[,;\t])")
GROUPED = re.compile(r"[-+]?[1-9][0-9]{0,2}(?:[,' \u00a0\u202f\u2019][0-9]{3})+(?:\.[0-9]*)?")


@dataclass(eq=False)
class Column:
    """A column as text. Its unit is empty unless the header, or the row below it, gives one."""

    name: str
    unit: str
    cells: list[str]


class CsvFile:
    """The `columns` below the line that has one of the `wanted` names, and the number of each row's line in `lines`."""

    def __init__(self, path: Path, wanted: Collection[str], decimal: str | None) -> None:
        lines = read_text(path, LARGEST_BYTES).split("\n")
        start, delimiter, header = _find_header(lines, wanted)
        padding = f"{delimiter} "
        lines = [line.lstrip(" ").rstrip(padding) for line in lines]
        rows = [at for at, line in enumerate(lines) if at > start and line and not COMMENT.match(line)]
        rows = list(itertools.dropwhile(lambda at: not ROW.search(lines[at]), rows))
        # Notes and totals follow the last row.
        while rows and re.match('"?[A-Za-z]', lines[rows[-1]]) and not re.match('"?[A-Za-z]', lines[rows[0]]):
            rows.pop()
        if len(rows) < 2:
            raise ValueError("it needs a header such as time,demand, and at least two rows below that")
        units = next(filter(None, (_units(line, delimiter) for line in lines[start + 1 : rows[0]])), [])
        # Lines that are no rows stay as empty ones, so that pandas counts as an editor does.
        body = [delimiter.join("x" * len(header))] + [""] * rows[-1]
        for at in rows:
            body[at] = lines[at]
        try:
            options = {"dtype": object, "na_filter": False, "skipinitialspace": True, "header": None}
            table = pd.read_csv(io.BytesIO("\n".join(body).encode()), sep=delimiter, **options)[1:]
        except pd.errors.ParserError as error:
            raise ValueError(f"{str(error).partition('C error: ')[2]}; check the separators and quotes") from error
        self.lines = [at + 1 for at in rows[: len(table)]]
        self.columns = [
            Column(name, unit or below.strip("[]()"), table[at].tolist())
            for at, ((name, unit), below) in enumerate(zip(header, units + [""] * len(header), strict=False))
        ]
        if delimiter == " " and "" in (last := self.columns[-1].cells):
            raise ValueError(f"line {self.lines[last.index('')]} has fewer values than the header has names")
        self._delimiter = delimiter
        self._marks = decimal or ".,"

    def column(self, name: str) -> Column:
        """Find the only column of this name."""
        found = [column for column in self.columns if column.name == name]
        if len(found) != 1:
            names = excerpt(", ".join(column.name for column in self.columns))
            raise ValueError(f"it has {len(found)} columns named {excerpt(name)}, and needs one; its header is {names}")
        return found[0]

    def numbers(self, column: Column) -> list[float]:
        """Read a column with each decimal mark. If both give numbers, but not the same, other columns must decide."""
        marks = self._marks if re.search("[.,]", "".join(column.cells)) else "."
        readings = _complete_readings(column, marks)
        if not readings:
            row = max(len(_read(column, mark)) for mark in marks)
            found = repr(excerpt(column.cells[row])) if column.cells[row] else "empty"
            raise ValueError(f"line {self.lines[row]}: {column.name} is {found}; write a number, or delete the row")
        if len(readings) == 1:
            return readings.popitem()[1]
        row, cell = next((row, cell) for row, cell in enumerate(column.cells) if re.search("[.,]", cell))
        if "." in cell and self._delimiter in ", ":
            return readings["."]
        # A constant may be a version or an address.
        others = (_complete_readings(other, ".,") for other in self.columns if len(set(other.cells)) > 1)
        if len(evident := {mark for other in others if len(other) == 1 for mark in other}) == 1:
            return readings[evident.pop()]
        raise ValueError(f'line {self.lines[row]}: {cell} is ambiguous; set decimal = "." or decimal = ","')


def _complete_readings(column: Column, marks: str) -> dict[str, list[float]]:
    return {mark: numbers for mark in marks if len(numbers := _read(column, mark)) == len(column.cells)}


def _read(column: Column, decimal: str) -> list[float]:
    """Return the numbers up to the first cell that is none."""
    text = "\0".join(column.cells).replace("\u2212", "-")
    if decimal == ",":
        text = text.translate(str.maketrans(".,", ",."))
    return list(itertools.takewhile(math.isfinite, map(_number, text.split("\0"))))


def _number(cell: str) -> float:
    # pandas drops a thousands separator wherever it stands, and would read 1,5 as 15.
    try:
        return float(cell)
    except ValueError:
        text = cell.strip().lower()
    if GROUPED.fullmatch(text):
        return float(re.sub("[^-0-9.]", "", text))
    return {"true": 1.0, "false": 0.0}.get(text, math.nan)


def _split(line: str, delimiter: str) -> list[str]:
    line = line[: csv.field_size_limit()].lstrip("# ").rstrip(f"{delimiter} ")
    return [" ".join(cell.split()) for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))]


def _units(line: str, delimiter: str) -> list[str]:
    """Return the units in a line below the header. A comment has none, unless it names the time's."""
    cells = _split(line, delimiter)
    return cells if not line.startswith("#") or (len(cells) > 1 and TIME_UNITS.keys() & cells[:1]) else []


def _name_and_unit(cell: str) -> tuple[str, str]:
    found = WITH_UNIT.fullmatch(cell)
    return (found[1], found[2] or found[3] or found[4] or "") if found else (cell, "")


def _find_header(lines: list[str], wanted: Collection[str]) -> tuple[int, str, list[tuple[str, str]]]:
    """Return the index, the delimiter, and the names and units of the first line that is most like a header."""
    candidates = []
    for (at, line), delimiter in itertools.product(enumerate(lines[:HEAD_LINES]), "\t;,| "):
        header = [_name_and_unit(cell) for cell in _split(line, delimiter)]
        names = [name for name, _ in header]
        if len(names) > 1 and not any(map(VALUE.fullmatch, names)):
            # A title such as "Time series" splits at its spaces like a header.
            is_wanted = any(name in wanted for name in names)
            likeness = is_wanted, delimiter != " ", any(map(TIME_NAME.fullmatch, names)), not line.startswith("#")
            candidates.append((likeness, (at, delimiter, header)))
    if not candidates:
        raise ValueError("it has no header; begin it with a line such as time,demand")
    return max(candidates, key=lambda candidate: candidate[0])[1]
