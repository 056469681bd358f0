"""Cost and scaling efficiency of one or more runs: frames per second, node hours and device utilisation.

    gala-mpi-analysis efficiency runs/on-4 runs/on-16 runs/on-64
    gala-mpi-analysis efficiency runs/* --by exchange --out scaling.pdf

Writes a figure and efficiency.csv to --out (default: the first run's folder). The CSV has one row per run: run, group,
ranks, nodes and cores (that the ranks could use; all three since the last resume), seconds (training time of all
segments whose files are present), frames (of all ranks in that time: --frame-skip per Atari step, otherwise one per
step), frames_per_s, rank_hours (of training), node_hours (until the last rank's exit, so with the last evaluation),
frames_per_node_hour, efficiency (frames per second per rank, relative to the mean of the group's smallest runs; empty
for a run that is alone in its group).

These columns are empty unless devices were monitored: devices (GPUs) and ranks_per_device (both since the last resume),
frames_per_s_per_device, utilisation (mean fraction of time that a GPU was busy), joules_per_million_frames (GPUs and
CPUs; only if energy was measured on every node in every segment).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.ticker import EngFormatter, PercentFormatter

from gala_analysis.command_line import Given, options, outputs, read_runs, say, write
from gala_analysis.events import by_file
from gala_analysis.learning_curves import total, unseen
from gala_analysis.runs import Run
from gala_analysis.step_counts import step_counts
from gala_analysis.style import GREY, drawing, look, plain
from gala_analysis.tasks import warn_of_mixed_tasks
from gala_mpi.base.units import legible, rounded

OF_DEVICES = (
    "devices",
    "ranks_per_device",
    "frames_per_s_per_device",
    "utilisation",
    "joules_per_million_frames",
)
# This many numbers of ranks are all named on an axis.
TICKS = 8
# Of the table `devices`: the energy is a sum.
MEASURED = {"utilisation": "mean", "power_w": "mean", "energy_j": "max"}


def cost(run: Run) -> dict[str, float]:
    """Measure what the run has done and spent, under the names of the module's docstring."""
    last = step_counts(run, 1)
    ends = last.groupby("segment")["time_s"].max()
    spans = {}
    held = {}
    notes = run.table("events", ["time_s", "update", "kind"], void=True)
    exits = notes[notes["kind"] == "ended"].groupby("segment")["time_s"].max()
    for segment in run.segments:
        begin_s = segment.begin_s
        spans[segment.number] = max(float(ends.get(segment.number, begin_s)) - begin_s, 0.0)
        held[segment.number] = max(float(exits.get(segment.number, begin_s)) - begin_s, spans[segment.number])
    nodes = {segment.number: len(set(segment.nodes.values())) for segment in run.segments}
    final = [last[last["segment"] == run.segments[-1].number]]
    steps = float(total(run, "agent_steps", np.array([ends.max()]), more=final)[0]) - unseen(run) if len(last) else 0.0
    frames = run.frames_per_step * steps
    seconds = sum(spans.values())
    node_hours = sum(nodes[number] * span for number, span in held.items()) / 3600
    rank_hours = sum(segment.size * spans[segment.number] for segment in run.segments) / 3600
    return {
        "ranks": run.size,
        "nodes": nodes[run.segments[-1].number],
        "cores": run.segments[-1].core_count or np.nan,
        "seconds": seconds,
        "frames": frames,
        "frames_per_s": frames / seconds if seconds else np.nan,
        "rank_hours": rank_hours,
        "node_hours": node_hours,
        "frames_per_node_hour": frames / node_hours if node_hours else np.nan,
        **use(run, spans, frames),
    }


def use(run: Run, spans: dict[int, float], frames: float) -> dict[str, float]:
    """Measure the use of the devices, which the first rank of each node records."""
    nodes = {one.number: one.nodes for one in run.segments}
    parts = []
    for (rank, number), pieces in by_file(run.pieces("devices", ["update", "device", *MEASURED], void=True)):
        of_device = pd.concat(pieces).groupby("device").agg(MEASURED)
        # Not every device counts its energy.
        joules = of_device["energy_j"].fillna(of_device["power_w"] * spans[number])
        parts.append(of_device.assign(joules=joules, segment=number, node=nodes[number][rank]))
    if not parts:
        return dict.fromkeys(OF_DEVICES, np.nan)
    records = pd.concat(parts)
    wanted = {(number, node) for number, span in spans.items() if span for node in nodes[number].values()}
    whole = wanted <= set(zip(records["segment"], records["node"], strict=True))
    joules = records["joules"].sum(skipna=False) if whole else np.nan
    # Processors do not tell how much of the time they work. A later start may have had fewer devices.
    gpus = records[records["utilisation"].notna()]
    devices = int((gpus["segment"] == gpus["segment"].max()).sum())
    seconds = gpus["segment"].map(spans)
    always = {number for number, span in spans.items() if span} <= set(gpus["segment"])
    return {
        "devices": devices or np.nan,
        "ranks_per_device": run.size / devices if devices else np.nan,
        "frames_per_s_per_device": frames / seconds.sum() if always and seconds.sum() else np.nan,
        "utilisation": (gpus["utilisation"] * seconds).sum() / seconds.sum() if seconds.sum() else np.nan,
        "joules_per_million_frames": 1e6 * joules / frames if frames and joules else np.nan,
    }


def costs(runs: Sequence[Given]) -> pd.DataFrame:
    """Make a row for each run, with the columns of the module's docstring."""
    table = pd.DataFrame([{"run": given.name, "group": given.group, **cost(given.run)} for given in runs])
    # A run may have had more ranks, or fewer, before it was resumed.
    each = table["frames"] / table["rank_hours"]
    smallest = table["ranks"] == table.groupby("group")["ranks"].transform("min")
    baseline = each.where(smallest).groupby(table["group"]).transform("mean")
    has_others = each.groupby(table["group"]).transform("count") > 1
    table.insert(table.columns.get_loc("devices"), "efficiency", (each / baseline).where(has_others))
    return table


def draw(table: pd.DataFrame, by: str, path: Path) -> None:
    """Draw frames per second and their cost by the number of ranks, and the use of devices by the ranks on each."""
    panels = [
        ("ranks", "frames_per_s", "frames/s, all ranks"),
        ("ranks", "frames_per_node_hour", "frames per node hour"),
    ]
    shared = "ranks_per_device" if table["devices"].notna().any() else "ranks"
    for column, label in (
        ("frames_per_s_per_device", "frames/s on a GPU"),
        ("utilisation", "utilisation of a GPU"),
        ("joules_per_million_frames", "joules per million frames"),
    ):
        if table[column].notna().any():
            panels.append((shared, column, label))
    rows = (len(panels) + 1) // 2
    with drawing(path, rows, 2, (7.5, 3.6 * rows)) as (figure, axes):
        for panel in axes.flat[len(panels) :]:
            panel.remove()
        for panel, (x, y, label) in zip(axes.flat, panels, strict=False):
            for index, (group, of_group) in enumerate(table.groupby("group", sort=False)):
                means = of_group.groupby(x)[y].mean()
                style = look(index)
                if y == "frames_per_s":
                    ideal = means.iloc[0] * means.index / means.index[0]
                    panel.plot(means.index, ideal, color=GREY, linewidth=1, label="" if index else "linear scaling")
                panel.plot(of_group[x], of_group[y], "o", color=style["color"], markersize=4)
                panel.plot(means.index, means, label=plain(f"{by} {group}") if by else "mean of runs", **style)
            panel.set_xlabel("ranks on a device" if x == "ranks_per_device" else "ranks")
            panel.set_ylabel(label)
            panel.set_ylim(bottom=0)
            if table[x].nunique() <= TICKS:
                panel.set_xticks(sorted(table[x].dropna().unique()))
            if y == "utilisation":
                panel.yaxis.set_major_formatter(PercentFormatter(1))
            elif table[y].max() >= 1000:
                panel.yaxis.set_major_formatter(EngFormatter(sep=" "))
        figure.legend(*axes.flat[0].get_legend_handles_labels(), loc="outside lower center", ncols=4)


def main(arguments: Sequence[str]) -> None:
    """Run the command."""
    args = options("efficiency", __doc__).parse_args(arguments)
    runs = read_runs(args)
    warn_of_mixed_tasks(runs)
    table = costs(runs)
    picture, numbers = outputs(args, "efficiency")
    write(numbers, [table])
    draw(table, runs[0].by, picture)
    for given, row in zip(runs, table.itertuples(), strict=True):
        if not row.frames:
            say(f"{given}: no record of an update yet")
            continue
        efficiency = "" if np.isnan(row.efficiency) else f", efficiency {row.efficiency:.0%}"
        say(
            f"{given}: {legible(row.frames_per_s)} frames/s on {given.run.sizes}{efficiency}; "
            f"{rounded(row.node_hours)} node hours, {row.frames_per_node_hour:,.0f} frames per node hour"
        )
        if row.devices > 0:
            say(
                f"  {row.ranks_per_device:g} ranks on each of {row.devices:.0f} GPUs, busy "
                f"{row.utilisation:.0%} of the time"
            )
        if row.joules_per_million_frames > 0:
            say(f"  {row.joules_per_million_frames:,.0f} J per million frames")
    say(picture, numbers)
