"""The rows of one rank's file as data frames. `gala_mpi.runs.reader` reads and checks them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import h5py
import numpy as np
import pandas as pd

from gala_mpi.runs.reader import TYPES, StoredTable, predates


def piece_of(
    file: h5py.File,
    *,
    name: str,
    only: Sequence[str],
    begin: int,
    most_bytes: int,
    most: int | None,
    labels: Mapping[str, int],
) -> tuple[pd.DataFrame, int | None]:
    """Read rows of a table as a frame. Returns it, and where the next piece begins; None after the last.

    Vectors become one object a row, and texts strings. If the file is from before there was such a table, the frame is
    empty; a column that it lacks is NaN.

    Args:
        file: An open file of metrics.
        name: The table's name.
        only: The columns to read; by default all.
        begin: The first row.
        most_bytes: The size of the piece.
        most: If given, read this many rows of the whole table at even distances.
        labels: The frame's first columns, each with one value for all rows.
    """
    if predates(file, name):
        empty = dict.fromkeys(only or TYPES[name].names, np.empty(0, object))
        return pd.DataFrame({**labels, **empty}), None
    table = StoredTable(file, name)
    length = table.length
    dtype = table.dtype
    wanted = list(only or dtype.names)
    columns = [column for column in wanted if column in dtype.names]
    end = begin + max(most_bytes // sum(dtype[column].itemsize for column in columns), 1)
    rows = slice(begin, end)
    if most is not None:
        step = max(-(-length // most), 1)
        # The last one is the sum of all.
        rows = slice(max(length - 1, 0) % step, None, step)
        end = length
    read = table.read(columns, rows)
    values = {column: _column(read[column]) if column in columns else np.nan for column in wanted}
    return pd.DataFrame({**labels, **values}), end if end < length else None


def _column(values: np.ndarray) -> np.ndarray | list[Any]:
    if values.dtype.kind == "S":
        return [value.decode("utf-8", "replace") for value in values]
    return list(values) if values.ndim > 1 else values
