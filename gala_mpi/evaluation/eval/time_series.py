"""The first episode of each policy and baseline against time: as CSV, and as a plot."""

from __future__ import annotations

import contextlib
import csv
import io
import logging
import os
import textwrap
import warnings
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.measurements import Trajectory
from gala_mpi.evaluation.results import Evaluation
from gala_mpi.runs.spreadsheets import as_cell
from gala_mpi.signals import distinct

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# With more observations, or more actions, each controller gets a map of them, and not a line for each.
MOST_PANELS = 6
# Signals with names have units of their own, which one colour scale serves badly.
MOST_NAMED_PANELS = 16
# The characters that fit beside a panel, and the names that fit beside a map.
LABEL_WIDTH = 20
MAP_LABELS = 6
MOST_CONTROLLERS = 6
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#555555")
DASHES = ("-", "--", "-.", ":")
log = logging.getLogger(__name__)


def _trajectory(one: Evaluation) -> Trajectory:
    trajectory = one.episodes[0].trajectory
    assert trajectory is not None
    return trajectory


def trace_as_csv(results: Sequence[Evaluation]) -> bytes:
    """Make a table with a row for each controller, step and agent that acted."""
    text = io.StringIO()
    first = _trajectory(results[0])
    rows = csv.writer(text, lineterminator="\n")
    period_s = first.signals.period_s
    own = ["policy", "step", *(["time [s]"] if period_s else []), "agent"]
    # An action that is also observed keeps its name.
    names = distinct([*first.actions, *first.observations], [*own, "reward"])
    actions = names[: len(first.actions)]
    observations = names[len(first.actions) :]
    rows.writerow(map(as_cell, [*own, *observations, *actions, "reward"]))
    for one in results:
        for step, agents in enumerate(_trajectory(one).steps):
            for agent in np.flatnonzero(~np.isnan(agents[:, -1])):
                times = [f"{step * period_s:.15g}"] if period_s else []
                rows.writerow([as_cell(one.policy), step, *times, agent, *_shortest(agents[agent])])
    return text.getvalue().encode()


def _shortest(values: Array) -> list[str]:
    """Write the digits of float32 where that holds a value exactly, and else all."""
    with np.errstate(over="ignore"):
        narrow = values.astype(np.float32)
    return [str(short if short == value else value) for short, value in zip(narrow, values, strict=True)]


def draw_plot(results: Sequence[Evaluation], suffix: str) -> bytes:
    """Draw an image in the format of a file's `suffix`. With too many controllers, the last policies are left out."""
    # A notebook's session leaves one in the environment on which the import fails.
    os.environ["MPLBACKEND"] = "Agg"
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    plotted = sorted(results, key=lambda one: one is not results[0] and one.update is not None)[:MOST_CONTROLLERS]
    if len(plotted) < len(results):
        log.warning("--plot shows %d of %d policies and baselines; --trace has all", len(plotted), len(results))
    quantities = list(_quantities([_trajectory(one) for one in plotted]))
    image = io.BytesIO()
    rows = sum(len(plotted) if values[0].ndim > 1 else 1 for _, values in quantities)
    first = _trajectory(plotted[0])
    period_s = first.signals.period_s
    spacing = period_s or 1
    # A user's names may hold dollar signs.
    with (
        rc_context({"text.parse_math": False, "axes.formatter.useoffset": False, "font.size": 9}),
        _one_glyph_warning(),
    ):
        figure = Figure(figsize=(9, 1 + 1.5 * rows), layout="constrained")
        axes = list(figure.subplots(rows, sharex=True, squeeze=False)[:, 0])
        free = iter(axes)
        for name, values in quantities:
            if values[0].ndim > 1:
                _draw_maps([next(free) for _ in plotted], name, values, plotted, spacing)
            else:
                _draw_lines(next(free), name, values, spacing)
        longest = max(len(values) for values in quantities[-1][1])
        xlabel = "time in the first episode [s]" if period_s else "step of the first episode"
        axes[-1].set(xlabel=xlabel, xlim=(-0.5 * spacing, (longest - 0.5) * spacing))
        labels = [f"{one.policy}: return {one.episodes[0].episode_return:.4g}" for one in plotted]
        figure.legend(axes[-1].lines, labels, loc="outside upper center", ncols=min(len(plotted), 3), frameon=False)
        figure.savefig(image, format=suffix.lower().removeprefix("."), dpi=120)
    return image.getvalue()


@contextlib.contextmanager
def _one_glyph_warning() -> Iterator[None]:
    """Join into one the warnings that Matplotlib gives, with its source, for each character that its font lacks."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "Glyph")
        yield
    glyphs = "the font lacks characters of some names; set font.family in matplotlibrc, or see them in --trace"
    for text in dict.fromkeys(glyphs if "Glyph" in str(one.message) else str(one.message) for one in caught):
        log.warning("--plot: %s", text)


def _declared(trajectory: Trajectory, kind: str) -> list[str]:
    """List the names of the observations or the actions, if the environment has declared them."""
    return list(getattr(trajectory, f"{kind}s")) if getattr(trajectory.signals, f"{kind}s") else []


def _quantities(trajectories: Sequence[Trajectory]) -> Iterator[tuple[str, list[Array]]]:
    """Yield each quantity's name, and each controller's values: (T,) for a line, or (T, n) for a map."""
    first = trajectories[0]
    tables = [np.array(one.steps) for one in trajectories]
    first_action = len(first.observations)
    for kind, names, start in (("observation", first.observations, 0), ("action", first.actions, first_action)):
        parts = [table[:, :, start : start + len(names)].reshape(len(table), -1) for table in tables]
        declared = _declared(first, kind)
        labels = [textwrap.fill(name, LABEL_WIDTH, max_lines=4) for name in declared] or names
        each = [f"agent {agent}\n" * (first.agents > 1) + name for agent in range(first.agents) for name in labels]
        if len(each) > (MOST_NAMED_PANELS if declared else MOST_PANELS):
            yield kind, parts
        else:
            yield from ((name, [part[:, column] for part in parts]) for column, name in enumerate(each))
    yield "reward" + ", sum of agents" * (first.agents > 1), [np.nansum(table[:, :, -1], 1) for table in tables]


def _draw_lines(panel: Axes, name: str, values: Sequence[Array], spacing: float) -> None:
    for number, line in enumerate(values):
        style = DASHES[number % len(DASHES)]
        marker = "o" if len(line) == 1 else ""
        times = spacing * np.arange(len(line))
        panel.plot(times, line, color=COLOURS[number], linestyle=style, linewidth=1.3, marker=marker, zorder=9 - number)
    panel.set_ylabel(name)
    panel.grid(alpha=0.25)


def _draw_maps(
    panels: list[Axes], name: str, values: Sequence[Array], plotted: Sequence[Evaluation], spacing: float
) -> None:
    low = min(map(np.nanmin, values))
    high = max(map(np.nanmax, values))
    for panel, table, one in zip(panels, values, plotted, strict=True):
        extent = -0.5 * spacing, (len(table) - 0.5) * spacing, -0.5, table.shape[1] - 0.5
        drawn = panel.imshow(
            table.T, aspect="auto", origin="lower", interpolation="nearest", vmin=low, vmax=high, extent=extent
        )
        if declared := _declared(_trajectory(one), name):
            ticks = np.linspace(0, len(declared) - 1, MAP_LABELS).round().astype(int)
            panel.set_yticks(ticks, [declared[index][: 2 * LABEL_WIDTH] for index in ticks])
        else:
            panel.set_ylabel(f"{name} index")
        panel.set_title(one.policy, loc="left", fontsize="medium")
    panels[0].figure.colorbar(drawn, ax=panels, label=name, pad=0.01)
