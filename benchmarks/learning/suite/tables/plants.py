"""The manual's table and figure of the list `plants`. A learner without runs is absent from both."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from suite.results import CONTROLLER, NO_CONTROL, UNTRAINED, Run
from suite.tables.common import grouped, markdown, matching
from suite.tables.curves import draw_seeds
from suite.tasks import find_task


class Column(NamedTuple):
    """A plant's `title`, its usual budget and `points` on the curve, and the kind of its simple `controller`."""

    title: str
    steps: int
    points: int
    controller: str


COLUMNS = {
    "cylinder": Column("Cylinder", 500, 3, "P"),
    "waterheater": Column("Water heater", 2000, 4, "PI"),
    "cstr": Column("Cstr", 2000, 4, "NMPC"),
    "fourtank": Column("FourTank", 2000, 4, "NMPC"),
    "cdr": Column("Cdr", 5000, 4, "LQG"),
    "motor": Column("Motor", 10_000, 4, "PI"),
}
TITLES = {NO_CONTROL: "no control", CONTROLLER: "simple controller"}
# The first labels of the table. Any others follow.
ORDER = (NO_CONTROL, CONTROLLER, "model-based", "SAC", "PPO")
# A cell names its steps if they differ from the plant's budget by more than this share.
STEPS_TOLERANCE = 0.05


def _rows(runs: Sequence[Run]) -> dict[str, list[Run]]:
    """Return the runs of each row by its title."""
    ordered = sorted(runs, key=lambda run: (ORDER.index(run.label) if run.label in ORDER else len(ORDER), run.label))
    return {TITLES.get(own[0].label, own[0].label): own for own in grouped(ordered, "label").values()}


def _number(value: float | None) -> str:
    if value is None:
        return "diverged"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:#.3g}".rstrip(".")


def cell(plant: str, row: Sequence[Run]) -> str:
    """Return the last return of each seed on a plant, of the runs in a row."""
    runs = matching(row, task=plant)
    if not runs:
        return ""
    text = "; ".join(_number(run.mean_return) for run in runs)
    steps = max(run.steps for run in runs)
    if runs[0].method == CONTROLLER:
        return f"{COLUMNS[plant].controller}: {text}"
    if runs[0].method != NO_CONTROL and abs(steps / COLUMNS[plant].steps - 1) > STEPS_TOLERANCE:
        return f"{text} (at {steps:,})"
    return text


def plants_table(runs: Sequence[Run]) -> str:
    """Tabulate the last return of every seed."""
    header = ["Steps", *(f"{column.title}, {column.steps:,}" for column in COLUMNS.values())]
    return markdown(header, ([title, *(cell(plant, own) for plant in COLUMNS)] for title, own in _rows(runs).items()))


def _label_axes(panel: Any, name: str, *, shows_cost: bool) -> None:
    from matplotlib import ticker

    plant = COLUMNS[name]
    panel.set(title=plant.title, xscale="log", xlabel="steps", ylabel="cost" if shows_cost else "return")
    ticks = [plant.steps // 2**halvings for halvings in range(plant.points)]
    panel.set_xticks(ticks, [f"{steps:,}" for steps in ticks])
    panel.xaxis.set_minor_locator(ticker.NullLocator())
    if shows_cost:
        panel.set_yscale("log")
        panel.invert_yaxis()
        panel.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        panel.yaxis.set_major_formatter("{x:,.10g}")
        panel.yaxis.set_minor_locator(ticker.NullLocator())


def draw_plants(runs: Sequence[Run], path: Path) -> None:
    """Write the figure. Where all returns are negative, it shows them as costs on a logarithmic axis; up is better."""
    from gala_analysis.style import GREY, drawing, look

    rows = _rows(runs)
    learners = [name for name, own in rows.items() if own[0].method not in UNTRAINED]
    looks = {name: look(index) for index, name in enumerate(learners)}
    looks[TITLES[NO_CONTROL]] = {"color": GREY, "linestyle": ":"}
    looks[TITLES[CONTROLLER]] = {"color": "black", "linestyle": "-"}
    handles = {}
    with drawing(path, 2, 3, (9, 5.8)) as (figure, panels):
        for panel, plant in zip(panels.flat, COLUMNS, strict=True):
            shows_cost = find_task(plant).reference < 0
            for name, own in rows.items():
                if chosen := matching(own, task=plant):
                    draw_seeds(panel, chosen, -1 if shows_cost else 1, **looks[name])
                    handles[name] = panel.lines[-1]
            _label_axes(panel, plant, shows_cost=shows_cost)
        figure.legend([handles[name] for name in rows], list(rows), loc="outside upper center", ncols=4, handlelength=3)
