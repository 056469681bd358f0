"""The tables of a run, and where their rows lie in its files: for who writes them in another form."""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd

from gala_analysis.runs import WRITERS, Run, warn
from gala_mpi.runs.reader import TYPES, DamagedError, StoredTable, predates, read_metrics_file


@dataclass(frozen=True)
class TablePart:
    """The rows of a table in one file: `length` in all, of which the first `rows` are not void."""

    rank: int
    segment: int
    path: Path
    row: np.dtype
    length: int
    rows: int


@dataclass(frozen=True)
class JoinedTable:
    """A table of all ranks, rank by rank and segment by segment."""

    run: Run
    name: str
    parts: list[TablePart]

    @property
    def _last(self) -> TablePart:
        """The part of the last segment, which may have more columns than earlier ones."""
        return max(self.parts, key=lambda part: part.segment)

    @property
    def row(self) -> np.dtype:
        """The type of a row."""
        return self._last.row

    @property
    def attributes(self) -> dict[str, Any]:
        """The attributes that the table has in its files."""
        return read_metrics_file(self._last.path, lambda file: dict(file[self.name].attrs))

    @property
    def columns(self) -> list[str]:
        """The columns that say whose a row is, and then the table's own."""
        return [WRITERS.get(self.name, "rank"), "segment", *(self.row.names or ())]

    def pieces(self) -> Iterator[pd.DataFrame]:
        """Iterate over all rows that are not void, in frames with these columns, each of one part.

        No frame is empty, since without rows texts and vectors have no type.
        """
        return (piece.reindex(columns=self.columns) for piece in self.run.pieces(self.name) if len(piece))

    def read(self, part: TablePart, rows: slice) -> np.ndarray:
        """Read rows of a part."""
        return read_metrics_file(part.path, lambda file: file[self.name][rows])


def read_tables(run: Run) -> Iterator[JoinedTable]:
    """Yield the tables that the run has. Files that cannot be read are warned of."""
    ranks = sorted({rank for segment in run.segments for rank in segment.files})
    files = [(rank, index) for rank in ranks for index, one in enumerate(run.segments) if rank in one.files]
    for name in TYPES:
        parts = []
        for rank, index in files:
            try:
                parts += read_metrics_file(run.segments[index].files[rank], partial(_part, run, name, rank, index))
            except DamagedError as error:
                warn(str(error))
        if parts:
            yield JoinedTable(run, name, parts)


def _part(run: Run, name: str, rank: int, index: int, file: h5py.File) -> list[TablePart]:
    """Find the part of a table that is in a file; none if the file is older than the table."""
    if predates(file, name):
        return []
    rows = StoredTable(file, name)

    def is_void(row: int) -> bool:
        return not run.stays(rank, index, rows.read(["time_s", "update"], slice(row, row + 1)))[0]

    valid = rows.length
    if run.last_update(rank, index) < math.inf:
        valid = bisect.bisect_left(range(rows.length), True, key=is_void)
    segment = run.segments[index]
    return [TablePart(rank, segment.number, segment.files[rank], rows.dtype, rows.length, valid)]
