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
from gala_analysis.learning_curves import band, unbiased
from gala_analysis.report import model, stress
from gala_analysis.report.baselines import levels
from gala_analysis.report.findings import SIGNALS, Findings
from gala_analysis.report.series import Figure, lines, numbers, places, thinned
from gala_analysis.report.single import of_run
from gala_analysis.style import clock
from gala_analysis.user_metrics import PANELS

# By the end of a column's name.
UNITS = {"_bytes": " (GB)", "_w": " (W)"}
# The height of small figures, in pixels.
SMALL = 180
# In grey neighbouring lines differ by them.
DASHES = (None, "7 3", "2 4", "7 2 2 2")
# A curve's points, and the parts of a run whose episodes make its band.
POINTS = 400
BANDS = 50


def figures(all_found: Sequence[Findings]) -> dict[str, Figure]:
    """All figures by name; those of one run end in its number among `all_found`."""
    last_s = max(found.last_s for found in all_found)
    unit_s, label = clock(last_s)
    time = {"axis": "time", "x": label, "from": 0, "to": last_s / unit_s}
    most = max((found.curve["agent_steps"].max() for found in all_found if len(found.curve)), default=0)
    steps, count = (1e6, "millions") if most > 2e6 else (1e3, "thousands")
    along = {"x": f"agent steps of all ranks ({count})", "from": 0}
    made = {
        "learning-steps": learning(all_found, "agent_steps", steps, along),
        "learning-time": learning(all_found, "time_s", unit_s, {**time, "height": SMALL}),
        "speed": speed(all_found, unit_s, time),
        "radius": radius(all_found, unit_s, time),
        "diversity": diversity(all_found, unit_s, time),
        "ages": ages(all_found, unit_s, time),
    }
    for number, key in enumerate(metric_keys(all_found)[:PANELS]):
        made[f"metric-{number}"] = metric(all_found, key, steps, along)
    for table in SIGNALS:
        for name in dict.fromkeys(name for found in all_found for name in found.signals.get(table, {})):
            made[f"{table}-{name}"] = signal(all_found, table, name, unit_s, time)
    for number, found in enumerate(all_found):
        of_one = of_run(found, unit_s, {**time, "to": found.last_s / unit_s})
        made |= {f"{test.subject}-{number}": stress.figure(test) for test in stress.current(found)}
        made |= {f"prediction-{number}-{index}": panel for index, panel in enumerate(model.panels(found))}
        made |= {f"{name}-{number}": figure for name, figure in of_one.items()}
    return {name: figure for name, figure in made.items() if figure is not None}


def learning(all_found: Sequence[Findings], along: str, unit: float, axis: Figure) -> Figure | None:
    """The mean return of the last episodes, and what nine tenths of single ones lie between; or that of each group."""
    series = of_groups(all_found, along, unit)
    for number, found in enumerate(all_found if not series else ()):
        curve = found.curve
        if curve.empty:
            continue
        part = thinned(unbiased(curve), POINTS)
        groups = min(BANDS, -(-len(curve) // 20))
        band = curve["episode_return"].groupby(np.arange(len(curve)) * groups // len(curve)).quantile([0.05, 0.95])
        middles = (np.arange(groups) + 0.5) * len(curve) / groups
        low, high = (np.interp(part.index, middles, one) for one in band.unstack().to_numpy().T)
        series.append(
            {
                **_of_run(all_found, number, "mean return"),
                "x": places(part[along] / unit),
                "y": numbers(part["mean_return"]),
                "low": numbers(low),
                "high": numbers(high),
                "seams": places(found.seams[along] / unit),
            }
        )
    if along == "agent_steps":
        series = _with_baselines(all_found, series)
    unit_of = all_found[0].run.attributes("episodes")["units"].get("episode_return", "")
    return lines(series, axis, f"episode return ({unit_of})", height=axis.get("height", 320))


def _with_baselines(all_found: Sequence[Findings], series: list[dict[str, Any]]) -> list[dict[str, Any]]:
    ends = [one["x"][-1] for one in series if one["x"]]
    return [*series, *levels(all_found, max(ends))] if ends else series


def metric_keys(all_found: Sequence[Findings]) -> list[tuple[str, str]]:
    """Table and name of each metric of the user's. Figures go by their place here, as a name may be any text."""
    return list(dict.fromkeys(key for found in all_found for key in found.metrics))


def metric(all_found: Sequence[Findings], key: tuple[str, str], unit: float, axis: Figure) -> Figure | None:
    """One of them, with a line for each run that has it."""
    series = []
    for number, found in enumerate(all_found):
        if key in found.metrics:
            data = thinned(found.metrics[key].sort_values("agent_steps", kind="stable"))
            x = places(data["agent_steps"] / unit)
            y = numbers(data["value"])
            series.append({**_of_run(all_found, number, "mean"), "x": x, "y": y})
    if key == ("evaluations", "mean_return"):
        series = _with_baselines(all_found, series)
    return lines(series, axis, key[1], height=SMALL)


def of_groups(all_found: Sequence[Findings], along: str, unit: float) -> list[dict[str, Any]]:
    """A line for each group, the mean of its runs, within a band from the least of them to the greatest."""
    series = []
    for group in dict.fromkeys(found.group for found in all_found if found.group):
        members = [number for number, found in enumerate(all_found) if found.group == group and len(found.curve)]
        if members:
            data = band([all_found[number].curve for number in members], along)
            shown = {"y": "mean_return", "low": "low", "high": "high"}
            seams = pd.concat([all_found[number].seams[along] for number in members])
            series.append(
                {
                    **_of_run(all_found, members[0], ""),
                    "name": f"{group}: {len(members)} run{'s'[: len(members) > 1]}",
                    "x": places(data[along] / unit),
                    **{part: numbers(data[column]) for part, column in shown.items()},
                    "seams": places(seams[seams <= data[along].iloc[-1]] / unit),
                }
            )
    return series


def looks(all_found: Sequence[Findings]) -> list[int]:
    """The number of each run's colour: its own, or that of its group."""
    groups = list(dict.fromkeys(found.group for found in all_found))
    return [groups.index(found.group) if found.group else number for number, found in enumerate(all_found)]


def _of_run(all_found: Sequence[Findings], number: int, measure: str) -> dict[str, Any]:
    name = all_found[number].name if len(all_found) > 1 else measure
    look = looks(all_found)[number]
    return {"name": name, "colour": f"c{look % 7}", "dash": DASHES[look % len(DASHES)]}


def label(name: str) -> str:
    """A column's name as people read it, with its unit if it has one."""
    for end, unit in UNITS.items():
        name = f"{name.removesuffix(end)}{unit}" if name.endswith(end) else name
    return name.replace("_", " ")


def signal(all_found: Sequence[Findings], table: str, name: str, unit_s: float, time: Figure) -> Figure | None:
    """A column over the ranks, or the devices."""
    one = "median device" if table == "devices" else "median rank"
    return lines(
        [
            {
                **_of_run(all_found, number, one),
                **_spread(found.signals[table][name], unit_s, 1e-9 if name.endswith("_bytes") else 1),
            }
            for number, found in enumerate(all_found)
            if name in found.signals.get(table, {})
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


def speed(all_found: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Steps per second of all ranks together."""
    series = []
    for number, found in enumerate(all_found):
        if len(whole := found.whole):
            x = places(whole["begin_s"] / unit_s)
            y = numbers(whole["steps_per_s"])
            seams = places(found.seams["time_s"] / unit_s)
            series.append({**_of_run(all_found, number, "all ranks"), "x": x, "y": y, "seams": seams})
    return lines(series, time, "steps/s, all ranks", zero=True)


def radius(all_found: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """The greatest distance of a rank to the mean of all: the radius of the ball."""
    series = []
    for number, found in enumerate(all_found):
        if len(found.consensus):
            ball = found.consensus.groupby("instant").agg(time_s=("time_s", "mean"), far=("relative_distance", "max"))
            ball = thinned(ball)
            x = places(ball["time_s"] / unit_s)
            y = numbers(100 * ball["far"])
            series.append({**_of_run(all_found, number, "furthest rank"), "x": x, "y": y})
    return lines(series, time, "radius (% of the parameters' norm)", zero=True)


def diversity(all_found: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """Of the ranks' updates, where mixing has not hidden it."""
    series = []
    for number, found in enumerate(all_found):
        known = thinned(found.updates.assign(diversity=smooth(found.updates["diversity"])).dropna())
        x = places(known["end_s"] / unit_s)
        y = numbers(known["diversity"])
        series.append({**_of_run(all_found, number, "all ranks"), "x": x, "y": y})
    return lines(series, time, "gradient diversity", zero=True, height=SMALL)


def ages(all_found: Sequence[Findings], unit_s: float, time: Figure) -> Figure | None:
    """The age of mixed messages."""
    series = [
        {**_of_run(all_found, number, "median message"), **_spread(found.ages, unit_s, 1e3)}
        for number, found in enumerate(all_found)
        if len(found.ages)
    ]
    return lines(series, time, "age of mixed messages (ms)", zero=True)
