"""Numbers as the page has them, and figures made of lines."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
import pandas as pd

from gala_analysis.report.findings import INTERVALS

Figure = dict[str, Any]


def numbers(values: Iterable[float]) -> list[float | None]:
    """Convert numbers for JSON, with the digits that a figure can show."""
    return [float(f"{value:.4g}") if math.isfinite(value) else None for value in values]


def places(values: pd.Series | np.ndarray) -> list[float]:
    """Convert places on an axis for JSON, with more digits, since they may lie close together."""
    return [float(f"{value:.7g}") for value in values]


def lines(series: list[dict[str, Any]], axis: Figure, y: str, **more: Any) -> Figure | None:
    series = [one for one in series if one["x"]]
    if not series:
        return None
    return {"kind": "lines", "to": max(one["x"][-1] for one in series), "y": y, "series": series, **axis, **more}


def thinned(table: pd.DataFrame, rows: int = 2 * INTERVALS) -> pd.DataFrame:
    """Take at most `rows` rows at even distances, the first and the last among them."""
    if len(table) <= rows:
        return table
    return table.iloc[np.unique(np.linspace(0, len(table) - 1, rows).round().astype(int))]
