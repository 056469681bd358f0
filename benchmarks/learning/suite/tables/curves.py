"""Learning curves and sweeps: the median of the seeds, in a band from the least to the greatest."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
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
    """Write a figure of the returns against the steps, with a panel for each task."""
    lines = {(group[0].task, group[0].column): group for group in grouped(runs, "task", "column").values()}
    _draw_panels(lines, path, draw_seeds, "steps")


def draw_sweep(runs: Sequence[Run], path: Path, setting: str) -> None:
    """Write a figure of the final returns against a numeric setting. Raises ValueError.

    There is a line for each size of job and exchange, and a panel for each task and combination of other settings.
    """
    if not all(isinstance(run.get(setting), int | float) and run.get(setting) > 0 for run in runs):
        raise ValueError(f"--against {setting}: not every run sets it to a number above 0; select some with --where")
    options = [run.settings | msgspec.to_builtins(run.procedure) for run in runs]
    names = dict.fromkeys(name for one in options for name in one if name != setting)
    varied = [name for name in names if any(one.get(name) != options[0].get(name) for one in options)]
    lines: dict[tuple[str, str], list[Run]] = {}
    for run, own in zip(runs, options, strict=True):
        title = "\n".join([run.task, *(f"{name}={own[name]}" for name in varied if name in own)])
        job = f"{run.exchange} on {run.ranks}" if run.ranks > 1 else "one rank (synchronous)"
        lines.setdefault((title, job), []).append(run)

    def draw_line(panel: Any, line: Sequence[Run], **look: Any) -> None:
        seeds = grouped(line, setting)
        values = sorted(run.get(setting) for run, *_ in seeds.values())
        # A run that has diverged is a gap.
        returns = [np.array([run.mean_return for run in seeds[value,]], float) for value in values]
        panel.plot(values, list(map(np.median, returns)), marker="o", markersize=3, **look)
        bounds = list(map(np.min, returns)), list(map(np.max, returns))
        panel.fill_between(values, *bounds, color=look["color"], alpha=0.15, linewidth=0)
        panel.set_xscale("log")
        panel.set_xticks(values, [f"{value:g}" for value in values])
        panel.minorticks_off()

    _draw_panels(lines, path, draw_line, setting)


def _draw_panels(
    lines: Mapping[tuple[str, str], Sequence[Run]], path: Path, draw_line: Callable[..., None], xlabel: str
) -> None:
    """Write a figure. `lines` has the runs of each line, by its panel's title and its name in the legend."""
    from gala_analysis.style import drawing, look

    titles = list(dict.fromkeys(title for title, _ in lines))
    names = list(dict.fromkeys(name for _, name in lines))
    columns = min(len(titles), MOST_COLUMNS)
    rows = math.ceil(len(titles) / columns)
    handles = {}
    with drawing(path, rows, columns, (max(4 * columns, 7), 3 * rows + 0.25 * len(names))) as (figure, panels):
        for (title, name), runs in lines.items():
            panel = panels.flat[titles.index(title)]
            draw_line(panel, runs, **look(names.index(name)))
            panel.set(title=title, xlabel=xlabel, ylabel="return")
            handles[name] = panel.lines[-1]
        for panel in panels.flat[len(titles) :]:
            panel.set_visible(False)
        figure.legend(list(handles.values()), list(handles), loc="outside lower center")
