"""Text in CSV files that a spreadsheet shows as text, and does not evaluate."""

from __future__ import annotations

import re

import pandas as pd

# Where a formula can begin: at the start of a cell, and after what a spreadsheet of another locale splits cells at.
FORMULA = re.compile(r"""^(?=\s*[=+\-@])|(?<=[;\t\r\n])(?="*[=+\-@])""")
NUMBER = re.compile(r"-\d+\.?\d*(e[-+]?\d+)?")


def as_text(table: pd.DataFrame) -> pd.DataFrame:
    """The table with an apostrophe before each text that would be a formula. Numbers stay as they are."""
    table = table.copy()
    for name in table:
        if not pd.api.types.is_numeric_dtype(table[name]):
            table[name] = table[name].map(_cell)
    return table.rename(columns=_cell)


def _cell(value: object) -> object:
    return FORMULA.sub("'", value) if isinstance(value, str) and not NUMBER.fullmatch(value) else value
