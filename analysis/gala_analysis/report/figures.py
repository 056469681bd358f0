"""The numbers of each figure, in the form that figures.js draws.

A figure has a `kind`, an axis `x` from `from` to `to`, and what that kind needs. Colours are names of the page's own:
c0 to c7, which colour-blind readers tell apart; usual and noticed are the ends of a scale. None is what is not known.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from gala_analysis.gradients import smooth
from gala_analysis.learning_curves import band, band_label, unbiased
from gala_analysis.report import model, stress
from gala_analysis.report.baselines import levels
from gala_analysis.report.findings import SIGNALS, Findings
from gala_analysis.report.series import Figure, lines, numbers, places, thinned
from gala_analysis.report.single import of_run
from gala_analysis.style import clock
from gala_analysis.user_metrics import PANELS

# The unit for each ending of a column's name.
UNITS = {"_bytes": " (GB)", "_w": " (W)"}
# The height of small figures, in pixels.
SMALL = 180
# Dashes tell neighbouring lines apart in grey.
DASHES = (None, "7 3", "2 4", "7 2 2 2")
# A curve's points, and the parts of a run whose episodes make its band.
POINTS = 400
BANDS = 50


def figures(all_findings: Sequence[Findings]) -> dict[str, Figure]:
    """Make all figures, by name. The name of a single run's figure ends in that run's number."""
    last_s = max(findings.last_s for findings in all_findings)
    unit_s, label = clock(last_s)
    time = {"axis": "time", "x": label, "from": 0, "to": last_s / unit_s}
    most = max((findings.curve["agent_steps"].max() for findings in all_findings if len(findings.curve)), default=0)
    steps, count = (1e6, "millions") if most > 2e6 else (1e3, "thousands")
    along = {"x": f"agent steps of all ranks ({count})", "from": 0}
    made = {
        "learning-steps": learning(all_findings, "agent_steps", steps, along),
        "learning-time": learning(all_findings, "time_s", unit_s, {**time, "height": SMALL}),
        "speed": speed(all_findings, unit_s, time),
        "radius": radius(all_findings, unit_s, time),
        "diversity": diversity(all_findings, unit_s, time),
        "ages": ages(all_findings, unit_s, time),
    }
    for number, key in enumerate(metric_keys(all_findings)[:PANELS]):
        made[f"metric-{number}"] = metric(all_findings, key, steps, along)
    for table in SIGNALS:
        for name in dict.fromkeys(name for findings in all_findings for name in findings.signals.get(table, {})):
            made[f"{table}-{name}"] = signal(all_findings, table, name, unit_s, time)
    for number, findings in enumerate(all_findings):
        of_one = of_run(findings, unit_s, {**time, "to": findings.last_s / unit_s})
        made |= {f"{test.subject}-{number}": stress.figure(test) for test in stress.current(findings)}
        made |= {f"prediction-{number}-{index}": panel for index, panel in enumerate(model.panels(findings))}
        made |= {f"{name}-{number}": figure for name, figure in of_one.items()}
    return {name: figure for name, figure in made.items() if figure is not None}


def learning(all_findings: Sequence[Findings], along: str, unit: float, axis: Figure) -> Figure | None:
    """Plot the mean return and what nine tenths of single episodes lie between; or the mean return of each group.

    Args:
        all_findings: The runs.
        along: The column of the horizontal axis.
        unit: By what to divide that column.
        axis: The description of that axis.
    """
    series = of_groups(all_findings, along, unit)
    for number, findings in enumerate(all_findings if not series else ()):
        curve = findings.curve
        if curve.empty:
            continue
        part = thinned(unbiased(curve), POINTS)
        groups = min(BANDS, -(-len(curve) // 20))
        band = curve["episode_return"].groupby(np.arange(len(curve)) * groups // len(curve)).quantile([0.05, 0.95])
        middles = (np.arange(groups) + 0.5) * len(curve) / groups
        low, high = (np.interp(part.index, middles, one) for one in band.unstack().to_numpy().T)
        series.append(
            {
                **_of_run(all_findings, number, "mean return"),
                "x": places(part[along] / unit),
                "y": numbers(part["mean_return"]),
                "low": numbers(low),
                "high": numbers(high),
                "seams": places(findings.seams[along] / unit),
            }
        )
    if along == "agent_steps":
        series = _with_baselines(all_findings, series)
    reward_unit = all_findings[0].run.attributes("episodes")["units"].get("episode_return", "")
    return lines(series, axis, f"episode return ({reward_unit})", height=axis.get("height", 320))


def _with_baselines(all_findings: Sequence[Findings], series: list[dict[str, Any]]) -> list[dict[str, Any]]:
    ends = [one["x"][-1] for one in series if one["x"]]
    return [*series, *levels(all_findings, max(ends))] if ends else series


def metric_keys(all_findings: Sequence[Findings]) -> list[tuple[str, str]]:
    """List the table and name of each user metric. Figures go by their place here, since a name may be any text."""
    return list(dict.fromkeys(key for findings in all_findings for key in findings.metrics))


def metric(all_findings: Sequence[Findings], key: tuple[str, str], unit: float, axis: Figure) -> Figure | None:
    """Plot a user metric, with a line for each run that has it.

    Args:
        all_findings: The runs.
        key: The metric's table and name.
        unit: By what to divide the steps.
        axis: The description of the horizontal axis.
    """
    series = []
    for number, findings in enumerate(all_findings):
        if key in findings.metrics:
            data = thinned(findings.metrics[key].sort_values("agent_steps", kind="stable"))
            x = places(data["agent_steps"] / unit)
            y = numbers(data["value"])
            series.append({**_of_run(all_findings, number, "mean"), "x": x, "y": y})
    if key == ("evaluations", "mean_return"):
        series = _with_baselines(all_findings, series)
    return lines(series, axis, key[1], height=SMALL)


def of_groups(all_findings: Sequence[Findings], along: str, unit: float) -> list[dict[str, Any]]:
    """Make a line for each group, the mean of its runs, within a band from the least of them to the greatest."""
    series = []
    for group in dict.fromkeys(findings.group for findings in all_findings if findings.group):
        in_group = [number for number, findings in enumerate(all_findings) if findings.group == group]
        if members := [number for number in in_group if len(all_findings[number].curve)]:
            data = band([(all_findings[number].run, all_findings[number].curve) for number in members], along)
            columns = {"y": "mean_return", "low": "low", "high": "high"}
            seams = pd.concat([all_findings[number].seams[along] for number in members])
            series.append(
                {
                    **_of_run(all_findings, members[0], ""),
                    "name": band_label(group, data, len(in_group)),
                    "x": places(data[along] / unit),
                    **{part: numbers(data[column]) for part, column in columns.items()},
                    "seams": places(seams[seams <= data[along].iloc[-1]] / unit),
                }
            )
    return series


def looks(all_findings: Sequence[Findings]) -> list[int]:
    """Choose the number of each run's colour: its own, or that of its group."""
    groups = list(dict.fromkeys(findings.group for findings in all_findings))
    return [groups.index(findings.group) if findings.group else number for number, findings in enumerate(all_findings)]


def _of_run(all_findings: Sequence[Findings], number: int, measure: str) -> dict[str, Any]:
    name = all_findings[number].name if len(all_findings) > 1 else measure
    look = looks(all_findings)[number]
    return {"name": name, "colour": f"c{look % 7}", "dash": DASHES[look % len(DASHES)]}


def label(name: str) -> str:
    """Spell a column's name as people read it, with its unit if it has one."""
    for end, unit in UNITS.items():
        name = f"{name.removesuffix(end)}{unit}" if name.endswith(end) else name
    return name.replace("_", " ")


def signal(all_findings: Sequence[Findings], table: str, name: str, unit_s: float, time: Figure) -> Figure | None:
    """Plot a column over the ranks, or the devices.

    Args:
        all_findings: The runs.
        table: The table's name.
        name: The column's name.
        unit_s: The unit of the axis of time.
        time: The description of that axis.
    """
    one = "median device" if table == "devices" else "median rank"
    return lines(
        [
            {
                **_of_run(all_findings, number, one),
                **_spread(findings.signals[table][name], unit_s, 1e-9 if name.endswith("_bytes") else 1),
            }
            for number, findings in enumerate(all_findings)
            if name in findings.signals.get(table, {})
        ],
        time,
        label(name),
        height=SMALL,
    )


def _spread(table: pd.DataFrame, unit_s: float, factor: float = 1.0) -> dict[str, Any]:
    return {
        "x": places(table["time_s"] / unit_s),
        "y": numbers(factor * table["middle"]),
        "low": numbers(factor * table["low"]),
        "high": numbers(factor * table["high"]),
    }


def speed(all_findings: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Plot the steps per second of all ranks together."""
    series = []
    for number, findings in enumerate(all_findings):
        if len(whole := findings.whole):
            x = places(whole["begin_s"] / unit_s)
            y = numbers(whole["steps_per_s"])
            seams = places(findings.seams["time_s"] / unit_s)
            series.append({**_of_run(all_findings, number, "all ranks"), "x": x, "y": y, "seams": seams})
    return lines(series, time, "steps/s, all ranks", zero=True)


def radius(all_findings: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Plot the greatest distance of a rank to the mean of all: the radius of the ball."""
    series = []
    for number, findings in enumerate(all_findings):
        if len(findings.consensus):
            ball = findings.consensus.groupby("instant").agg(
                time_s=("time_s", "mean"), far=("relative_distance", "max")
            )
            ball = thinned(ball)
            x = places(ball["time_s"] / unit_s)
            y = numbers(100 * ball["far"])
            series.append({**_of_run(all_findings, number, "furthest rank"), "x": x, "y": y})
    return lines(series, time, "radius (% of the parameters' norm)", zero=True)


def diversity(all_findings: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Plot the diversity of the ranks' updates, where mixing has not hidden it."""
    series = []
    for number, findings in enumerate(all_findings):
        known = thinned(findings.updates.assign(diversity=smooth(findings.updates["diversity"])).dropna())
        x = places(known["end_s"] / unit_s)
        y = numbers(known["diversity"])
        series.append({**_of_run(all_findings, number, "all ranks"), "x": x, "y": y})
    return lines(series, time, "gradient diversity", zero=True, height=SMALL)


def ages(all_findings: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Plot the age of mixed messages."""
    series = [
        {**_of_run(all_findings, number, "median message"), **_spread(findings.ages, unit_s, 1e3)}
        for number, findings in enumerate(all_findings)
        if len(findings.ages)
    ]
    return lines(series, time, "age of mixed messages (ms)", zero=True)
