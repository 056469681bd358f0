"""Learning curves: the median of the seeds, in a band from the least to the greatest."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from suite.results import UNTRAINED, Run
from suite.tables.common import grouped

MOST_COLUMNS = 3


def draw_seeds(panel: Any, runs: Sequence[Run], sign: int = 1, **look: Any) -> None:
    """Draw the returns times `sign`. Curves are aligned at their ends, and a point at which one diverged is a gap."""
    if runs[0].method in UNTRAINED:
        panel.axhline(sign * np.array(runs[0].mean_return, float), linewidth=1, **look)
        return
    curves = [run.curve or [(run.steps, run.mean_return)] for run in runs]
    count = min(map(len, curves))
    points = np.array([curve[-count:] for curve in curves], float)
    steps = np.median(points[..., 0], 0)
    values = sign * points[..., 1]
    panel.plot(steps, np.median(values, 0), marker="o", markersize=3, **look)
    panel.fill_between(steps, values.min(0), values.max(0), color=look["color"], alpha=0.15, linewidth=0)


def draw_curves(runs: Sequence[Run], path: Path) -> None:
    """Write a figure of any runs, with a panel for each task."""
    from gala_analysis.style import drawing, look

    tasks = list(dict.fromkeys(run.task for run in runs))
    names = list(dict.fromkeys(run.column for run in runs))
    columns = min(len(tasks), MOST_COLUMNS)
    rows = math.ceil(len(tasks) / columns)
    handles = {}
    with drawing(path, rows, columns, (max(4 * columns, 7), 3 * rows + 0.25 * len(names))) as (figure, panels):
        for group in grouped(runs, "task", "column").values():
            panel = panels.flat[tasks.index(group[0].task)]
            draw_seeds(panel, group, **look(names.index(group[0].column)))
            panel.set(title=group[0].task, xlabel="steps", ylabel="return")
            handles[group[0].column] = panel.lines[-1]
        for panel in panels.flat[len(tasks) :]:
            panel.set_visible(False)
        figure.legend(list(handles.values()), list(handles), loc="outside lower center")
