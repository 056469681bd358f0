"""Tables whose text a spreadsheet shows as text, and does not evaluate."""

from __future__ import annotations

import pandas as pd

from gala_mpi.runs.spreadsheets import as_cell


def as_text(table: pd.DataFrame) -> pd.DataFrame:
    """Put an apostrophe before each text of a table that would be a formula. Numbers stay as they are."""
    table = table.copy()
    for name in table:
        if not pd.api.types.is_numeric_dtype(table[name]):
            table[name] = table[name].map(as_cell)
    return table.rename(columns=as_cell)
