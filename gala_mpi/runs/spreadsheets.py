"""Text in CSV files that a spreadsheet shows as text, and does not evaluate."""

from __future__ import annotations

import re

# Where a formula can begin: at the start of a cell, and after what a spreadsheet of another locale splits cells at.
FORMULA = re.compile(r"""^(?=\s*[=+\-@])|(?<=[;\t\r\n])(?="*[=+\-@])""")
NUMBER = re.compile(r"-\d+\.?\d*(e[-+]?\d+)?")


def as_cell(value: object) -> object:
    """Put an apostrophe before what a spreadsheet would evaluate as a formula. Numbers stay as they are."""
    return FORMULA.sub("'", value) if isinstance(value, str) and not NUMBER.fullmatch(value) else value
