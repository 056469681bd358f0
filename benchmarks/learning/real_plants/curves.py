"""The table and the figure of the runs. A player without runs is absent from both."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from real_plants.catalogue import PLANTS
from real_plants.records import CONTROLLER, FIXED, NO_CONTROL, OURS, TITLES, Run

USUAL_RANKS = 2
# A cell names its steps if they differ from the plant's budget by more than this share.
STEPS_TOLERANCE = 0.05


def title(run: Run) -> str:
    """That of the run's row."""
    if run.player in OURS and run.ranks != USUAL_RANKS:
        return f"{TITLES[run.player]} on {run.ranks}"
    return TITLES[run.player]


def by_title(runs: Sequence[Run]) -> dict[str, list[Run]]:
    """The runs of each row, in the order of the table and of the seeds."""
    rows: dict[str, list[Run]] = {}
    for run in sorted(runs, key=lambda run: (list(TITLES).index(run.player), run.ranks, run.seed)):
        rows.setdefault(title(run), []).append(run)
    return rows


def longest_on(plant: str, runs: list[Run]) -> list[Run]:
    """Those on a plant with the largest budget."""
    own = [run for run in runs if run.plant == plant]
    return [run for run in own if run.budget == max(other.budget for other in own)]


def _number(value: float | None) -> str:
    if value is None:
        return "diverged"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:#.3g}".rstrip(".")


def cell(plant: str, row: list[Run]) -> str:
    """The last return of each seed on a plant, of the runs in a row."""
    runs = longest_on(plant, row)
    if not runs:
        return ""
    text = "; ".join(_number(run.curve[-1][1]) for run in runs)
    steps = max(run.curve[-1][0] for run in runs)
    if runs[0].player == CONTROLLER:
        return f"{PLANTS[plant].controller_name}: {text}"
    if runs[0].player != NO_CONTROL and abs(steps / PLANTS[plant].task.steps - 1) > STEPS_TOLERANCE:
        return f"{text} (at {steps:,})"
    return text


def table(runs: Sequence[Run]) -> list[list[str]]:
    """The header and the rows, with the last return of every seed."""
    rows = [["Steps", *(f"{plant.title}, {plant.task.steps:,}" for plant in PLANTS.values())]]
    for name, own in by_title(runs).items():
        rows.append([name, *(cell(plant, own) for plant in PLANTS)])
    return rows


def _draw_seeds(panel: Any, runs: list[Run], sign: int, **look: Any) -> None:
    """Draw the median and the range. Curves are aligned at their ends, and a point at which one diverged is a gap."""
    if runs[0].player in FIXED:
        panel.axhline(sign * (runs[0].curve[0][1] or np.nan), linewidth=1, **look)
        return
    count = min(len(run.curve) for run in runs)
    points = np.array([run.curve[-count:] for run in runs], float)
    steps = np.median(points[..., 0], 0)
    values = sign * points[..., 1]
    panel.plot(steps, np.median(values, 0), marker="o", markersize=3, **look)
    panel.fill_between(steps, values.min(0), values.max(0), color=look["color"], alpha=0.15, linewidth=0)


def _label_axes(panel: Any, name: str, *, shows_cost: bool) -> None:
    from matplotlib import ticker

    plant = PLANTS[name]
    panel.set(title=plant.title, xscale="log", xlabel="steps", ylabel="cost" if shows_cost else "return")
    ticks = [plant.task.steps // 2**halvings for halvings in range(plant.points)]
    panel.set_xticks(ticks, [f"{steps:,}" for steps in ticks])
    panel.xaxis.set_minor_locator(ticker.NullLocator())
    if shows_cost:
        panel.set_yscale("log")
        panel.invert_yaxis()
        panel.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        panel.yaxis.set_major_formatter("{x:,.10g}")
        panel.yaxis.set_minor_locator(ticker.NullLocator())


def draw(runs: Sequence[Run], path: Path) -> None:
    """Write the figure. Where all returns are negative, it shows them as costs on a logarithmic axis; up is better."""
    from gala_analysis.style import GREY, drawing, look

    rows = by_title(runs)
    learners = [name for name, own in rows.items() if own[0].player not in FIXED]
    looks = {name: look(index) for index, name in enumerate(learners)}
    looks[TITLES[NO_CONTROL]] = {"color": GREY, "linestyle": ":"}
    looks[TITLES[CONTROLLER]] = {"color": "black", "linestyle": "-"}
    handles = {}
    with drawing(path, 2, 3, (9, 5.8)) as (figure, panels):
        for panel, plant in zip(panels.flat, PLANTS, strict=True):
            shows_cost = PLANTS[plant].task.reference < 0
            for name, own in rows.items():
                if chosen := longest_on(plant, own):
                    _draw_seeds(panel, chosen, -1 if shows_cost else 1, **looks[name])
                    handles[name] = panel.lines[-1]
            _label_axes(panel, plant, shows_cost=shows_cost)
        figure.legend([handles[name] for name in rows], list(rows), loc="outside upper center", ncols=4, handlelength=3)
