"""CSV files of time series, as spreadsheets, loggers and people save them. Errors are ValueError. Local.

Nothing is guessed where a wrong guess would give other numbers: ambiguous decimal marks and dates are refused.
"""

from __future__ import annotations

import csv
import itertools
import math
import re
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

from gala_mpi.envs.plants.tables import NUMBER, SECONDS
from gala_mpi.text_files import excerpt, read_lines

LARGEST_BYTES = 2**25
# The header must be among so many lines.
HEAD_LINES = 100
LONGEST_WITH_UNIT = 300
DELIMITERS = ("\t", ";", ",", "|", " ")
TIME_NAME = re.compile(rf"(?:time|t|timestamp|date|date[ _]?time)(?:[ _/]+({'|'.join(SECONDS)}))?", re.IGNORECASE)
TIME_UNITS = SECONDS | {"": 1.0, "utc": 1.0, "seconds": 1.0, "minutes": 60.0, "hours": 3600.0, "days": 86400.0}
# Brackets with only digits, directly after a name, are an array's index.
WITH_UNIT = re.compile(r"(?!der\([^()]*\)$)(.+?)(?: ?\[(?![0-9,]+\])([^\[\]]*)\]| \[(1)\]| ?\((.*)\))")
# 1,234 and 1.234 are each a thousand in some countries, and a little over one in others.
AMBIGUOUS = re.compile(r"[-+]?[1-9][0-9]{0,2}([.,])[0-9]{3}")
GROUPED = re.compile(r"[-+]?[1-9][0-9]{0,2}(?:[,' \u00a0\u202f\u2019][0-9]{3})+(?:\.[0-9]*)?")
PLAIN = re.compile(NUMBER)
SWAP_MARKS = str.maketrans(".,", ",.")
TRUTH = {"true": 1.0, "false": 0.0}


class CsvFile:
    """A header that names a column of times, and rows below it. Only the columns that are asked for must be numbers.

    `decimal` is the decimal mark, or None if the numbers are to show it. Raises OSError too.
    """

    def __init__(self, path: Path, decimal: str | None = None) -> None:
        lines = list(read_lines(path, LARGEST_BYTES))
        header_line, self._delimiter, header = _find_header(lines)
        self._header = [_name_and_unit(cell) for cell in header]
        self._time_column = _time_column([name for name, _ in self._header])
        self._rows = list(self._read_rows(lines, header_line))
        if len(self._rows) < 2:
            raise ValueError("it needs at least two rows below its header")
        self._decimal = decimal or self._decimal_mark()
        self.units = {name: unit for at, (name, unit) in enumerate(self._header) if name and at != self._time_column}
        """The unit of each column beside the time, by name. It is empty unless the header gives it in brackets."""

    def column(self, name: str) -> list[float]:
        """The numbers of a column."""
        positions = [position for position, (other, _) in enumerate(self._header) if other == name]
        if len(positions) > 1:
            raise ValueError(f"it has {len(positions)} columns named {name}; rename all but one")
        return [self._number(line, name, cells[positions[0]]) for line, cells in self._rows]

    def times_s(self) -> list[float]:
        """The times in seconds, which never decrease. Dates count from the first row."""
        name, unit = self._header[self._time_column]
        if re.match("[0-9]+[-/:][0-9]|[0-9]+[.][0-9]+[.][0-9]{4}", self._rows[0][1][self._time_column]):
            times = self._dates_s()
        else:
            named = TIME_NAME.fullmatch(name)
            unit = (unit or (named and named[1]) or "").lower()
            if not unit and name.lower() not in ("t", "time"):
                # Spreadsheets count dates in days, and loggers in seconds or milliseconds.
                raise ValueError(f"{name} must hold dates like 2024-01-31 13:00, or name its unit, as in {name} [d]")
            if unit not in TIME_UNITS:
                raise ValueError(f"the time's unit is {excerpt(unit)!r}; expected one of {', '.join(SECONDS)}")
            times = [time * TIME_UNITS[unit] for time in self.column(name)]
        for (line, cells), (earlier, later) in zip(self._rows[1:], itertools.pairwise(times), strict=True):
            if later < earlier:
                raise ValueError(f"line {line}: the time {cells[self._time_column]} goes back; sort the rows by time")
        return times

    def _dates_s(self) -> list[float]:
        times = []
        first = None
        for line, cells in self._rows:
            try:
                moment = _parse_date(cells[self._time_column])
                first = first or moment
                times.append((moment - first).total_seconds())
            except (ValueError, TypeError) as error:
                text = excerpt(cells[self._time_column])
                raise ValueError(
                    f"line {line}: cannot read the time {text!r}; write all as seconds, or all like 2024-01-31 13:00"
                ) from error
        return times

    def _read_rows(self, lines: Sequence[str], header_line: int) -> Iterator[tuple[int, list[str]]]:
        """The rows with their line numbers. Empty ones and comments are left out."""
        width = len(self._header)
        body = ("\n" if line.lstrip().startswith("#") else f"{line.strip(' ')}\n" for line in lines[header_line:])
        reader = csv.reader(body, delimiter=self._delimiter, skipinitialspace=True, strict=True)
        try:
            for row in reader:
                cells = [cell.strip() for cell in row]
                line = header_line + reader.line_num
                if any(cells[width:]) or (any(cells) and len(cells) < width):
                    raise ValueError(
                        f"line {line} has {len(cells)} values, but the header has {width} names; "
                        "fill or delete the row, and put values that contain the separator in quotes"
                    )
                if any(cells):
                    yield line, cells
        except csv.Error as error:
            raise ValueError(f"line {header_line + reader.line_num}: {error}; check its quotes") from error

    def _decimal_mark(self) -> str:
        """The mark that the first unambiguous number has."""
        doubtful = None
        for line, cells in self._rows:
            for cell in cells:
                if ambiguous := AMBIGUOUS.fullmatch(cell):
                    if ambiguous[1] == "," or self._delimiter == ";":
                        doubtful = doubtful or f"line {line}: {cell}"
                elif "." in cell or "," in cell:
                    marks = [mark for mark in ".," if _parse_number(cell, mark) is not None]
                    if len(marks) == 1:
                        return marks[0]
        if doubtful:
            raise ValueError(f'{doubtful} is ambiguous; set decimal = "." or decimal = "," in [series]')
        return "."

    def _number(self, line: int, name: str, cell: str) -> float:
        number = _parse_number(cell, self._decimal)
        if number is None:
            found = f"is {excerpt(cell)!r}" if cell else "is empty"
            raise ValueError(f"line {line}: {name} {found}; expected a finite number such as 1{self._decimal}5")
        return number


def _parse_number(cell: str, decimal: str) -> float | None:
    text = cell.replace("\u2212", "-")
    if decimal == ",":
        text = text.translate(SWAP_MARKS)
    if not PLAIN.fullmatch(text):
        if not GROUPED.fullmatch(text):
            return TRUTH.get(text.lower())
        text = re.sub("[^-0-9.]", "", text)
    number = float(text)
    return number if math.isfinite(number) else None


def _parse_date(cell: str) -> datetime:
    """ISO 8601, or the forms 2024/01/31 and 31.01.2024, whose order is as certain."""
    text = re.sub(r"^([0-9]{4})/([0-9]{2})/", r"\1-\2-", cell)
    return datetime.fromisoformat(re.sub(r"^([0-9]{2})\.([0-9]{2})\.([0-9]{4})", r"\3-\2-\1", text))


def _name_and_unit(cell: str) -> tuple[str, str]:
    # Bytes that are not UTF-8 come from Windows, as in a degree sign.
    if re.search("[\udc80-\udcff]", cell):
        cell = cell.encode(errors="surrogateescape").decode("cp1252", "replace")
    cell = " ".join(cell.split())
    # The pattern takes time of the square of a cell's length.
    found = WITH_UNIT.fullmatch(cell) if len(cell) <= LONGEST_WITH_UNIT else None
    return (found[1], found[2] or found[3] or found[4] or "") if found else (cell, "")


def _time_column(names: Sequence[str]) -> int:
    """The column of times. One named t or T gives way to any other, since it may be a temperature."""
    positions = [position for position, name in enumerate(names) if TIME_NAME.fullmatch(name)]
    clear = [position for position in positions if names[position].lower() != "t"]
    if len(clear) > 1:
        raise ValueError(f"both {names[clear[0]]} and {names[clear[1]]} may be the time; join them, or rename one")
    return (clear or positions)[0]


def _find_header(lines: Sequence[str]) -> tuple[int, str, list[str]]:
    """The line number, the delimiter and the cells of the first line that names a time and something else."""
    # A title such as "Time series" splits at its spaces like a header, so that delimiter comes last.
    for delimiters in (DELIMITERS[:-1], DELIMITERS[-1:]):
        for (number, line), delimiter in itertools.product(enumerate(lines[:HEAD_LINES], start=1), delimiters):
            cells = next(csv.reader([line.strip(" ").lstrip("# ")], delimiter=delimiter, skipinitialspace=True), [])
            while cells and not cells[-1].strip():
                cells.pop()
            names = [_name_and_unit(cell)[0] for cell in cells if cell.strip()]
            has_values = any(re.match("[-+]?[0-9]", name) and not re.search("[a-df-z]", name) for name in names)
            if len(names) > 1 and not has_values and any(TIME_NAME.fullmatch(name) for name in names):
                return number, delimiter, cells
    raise ValueError("it has no header with a column named time; begin it with a line such as time,demand")
