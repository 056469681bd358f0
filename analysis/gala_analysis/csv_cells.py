"""Tables whose text a spreadsheet shows as text, and does not evaluate."""

from __future__ import annotations

import pandas as pd

from gala_mpi.runs.spreadsheets import as_cell


def as_text(table: pd.DataFrame) -> pd.DataFrame:
    """The table with an apostrophe before each text that would be a formula. Numbers stay as they are."""
    table = table.copy()
    for name in table:
        if not pd.api.types.is_numeric_dtype(table[name]):
            table[name] = table[name].map(as_cell)
    return table.rename(columns=as_cell)
