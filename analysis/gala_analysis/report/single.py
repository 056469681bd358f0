"""The figures of one run: its ranks, their graph and its events, in the form that figures.js draws."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import pandas as pd

from gala_analysis.consensus import by_instant, kind_of_bound
from gala_analysis.events import RESTART
from gala_analysis.report.findings import Findings
from gala_analysis.report.series import Figure, lines, numbers, places, thinned
from gala_analysis.staleness import FATES, staleness_unit
from gala_analysis.throughput import PARTS, stragglers

# Lines of ranks that are drawn at once: all of a small run, else the slowest and the furthest.
LINES = 6
# That a time line can show.
EVENTS = 2000
MARKS = {
    "missing": ("c7", "square"),
    "silent": ("c7", "times"),
    "unwritten": ("c5", "plus"),
    "lost": ("c4", "triangle2"),
    "diverged": ("c1", "diamond"),
    "rejected": ("c3", "triangle2"),
    "dead critic": ("c0", "circle"),
    "dead units": ("c0", "square"),
    "low memory": ("c3", "diamond"),
    "swapping": ("c3", "star"),
    "failed": ("c1", "times"),
    "env_restart": ("c4", "circle"),
    "stopped": ("c2", "square"),
    "signal": ("c6", "diamond"),
    "warning": ("c6", "circle"),
    "resumed": ("c2", "triangle"),
}


def of_run(findings: Findings, unit_s: float, time: Figure) -> dict[str, Figure]:
    """Make all figures of a single run, by name."""
    made = {
        "rank-speed": rank_speed(findings, unit_s, time),
        "speed-map": speed_map(findings, unit_s, time),
        "rank-distance": rank_distance(findings, unit_s, time),
        "ball": ball(findings, unit_s, time),
        "parts": parts(findings, unit_s, time),
        "rank-parts": rank_parts(findings),
        "edges": edges(findings),
        "fates": fates(findings),
        "events": events(findings, unit_s, time),
    }
    return {name: figure for name, figure in made.items() if figure is not None}


def _by_rank(table: pd.DataFrame, along: str, column: str) -> pd.DataFrame:
    """Make a table with a row for each rank, from 0 on, and a column for each instant."""
    return table.pivot_table(index="rank", columns=along, values=column, aggfunc="mean", observed=True)


def _rank_lines(wide: pd.DataFrame, chosen: Iterable[int], unit_s: float, time: Figure, y: str) -> Figure | None:
    """Plot the median rank, what nine tenths lie between, and some ranks by name. The reader can add any other."""
    if wide.shape[0] < 2 or wide.shape[1] < 1:
        return None
    x = places(wide.columns.to_numpy(float) / unit_s)
    low, middle, high = (numbers(wide.quantile(share)) for share in (0.05, 0.5, 0.95))
    series = [{"name": "median rank", "colour": "c0", "x": x, "y": middle, "low": low, "high": high}]
    ranks = list(wide.index) if len(wide) <= LINES else list(dict.fromkeys(chosen))[:LINES]
    for index, rank in enumerate(ranks):
        one = {"name": f"rank {rank}", "colour": f"c{1 + index % 6}", "thin": True}
        series.append({**one, "x": x, "y": numbers(wide.loc[rank])})
    by_rank = {int(rank): numbers(row) for rank, row in zip(wide.index, wide.to_numpy(), strict=True)}
    more = (
        {} if len(ranks) == len(wide) else {"ranks": {"x": x, "y": [by_rank.get(r) for r in range(max(by_rank) + 1)]}}
    )
    return lines(series, time, y, zero=True, **more)


def rank_speed(findings: Findings, unit_s: float, time: Figure) -> Figure | None:
    """Plot the steps per second of the ranks."""
    return _rank_lines(
        _speeds(findings), stragglers(findings.speed) if len(findings.speed) else (), unit_s, time, "steps/s, each rank"
    )


def _speeds(findings: Findings) -> pd.DataFrame:
    table = findings.speed
    # Parts of an interval, where a rank begins or ends, say little of its speed.
    whole = table["seconds"] > 0.5 * (table["end_s"] - table["begin_s"])
    return _by_rank(
        table[whole & table["begin_s"].isin(findings.whole["begin_s"])].assign(
            speed=table["agent_steps"] / table["seconds"]
        ),
        "begin_s",
        "speed",
    )


def speed_map(findings: Findings, unit_s: float, time: Figure) -> Figure | None:
    """Plot the steps per second of all ranks, as a map of ranks and time."""
    wide = _speeds(findings)
    if wide.shape[0] < 2 or wide.shape[1] < 2:
        return None
    rows = findings.ranks
    wide = wide.reindex(index=range(rows), columns=findings.whole["begin_s"])
    begins = wide.columns.to_numpy(float)
    ends = [begins[0] / unit_s, (2 * begins[-1] - begins[-2]) / unit_s]
    return {
        "kind": "heat",
        **time,
        "map": ends,
        "rows": rows,
        "columns": wide.shape[1],
        "values": numbers(wide.to_numpy().ravel()),
        "unit": "steps/s",
        "colours": _scale("steps/s", np.nanmedian(wide), min(np.nanmin(wide), np.nanmedian(wide) / 2)),
        "height": _height(rows),
    }


def _height(rows: int) -> int:
    return int(np.clip(62 + 14 * rows, 130, 420))


def _scale(label: str, usual: float, bad: float) -> dict[str, Any]:
    """Make a scale of colours from what is usual to what is to be noticed."""
    ends = sorted([(usual, "usual"), (bad if bad != usual else usual + 1, "noticed")])
    return {"label": label, "domain": numbers(value for value, _ in ends), "range": [name for _, name in ends]}


def rank_distance(findings: Findings, unit_s: float, time: Figure) -> Figure | None:
    """Plot the distance of the ranks to their mean."""
    data = findings.consensus
    if data.empty:
        return None
    wide = _by_rank(data, "instant", "distance_to_mean")
    wide.columns = data.groupby("instant")["time_s"].mean().loc[wide.columns]
    wide = thinned(wide.T).T
    far = wide.median(axis=1).sort_values(ascending=False).index[:2]
    return _rank_lines(wide, far, unit_s, time, "distance to the mean of all")


def ball(findings: Findings, unit_s: float, time: Figure) -> Figure | None:
    """Plot the radius beside its bound, and what is expected of unrelated updates."""
    table = thinned(by_instant(findings.consensus))
    x = places(table["time_s"] / unit_s)
    columns = {
        "greatest": ("furthest rank", "c0"),
        "expected": ("expected for uncorrelated updates", "c2"),
        "bound": (f"{kind_of_bound(findings.consensus)} bound", "c1"),
    }
    series = [
        {"name": name, "colour": colour, "x": x, "y": numbers(table[column].where(table[column] > 0))}
        for column, (name, colour) in columns.items()
    ]
    return lines(series, time, "distance to the mean of all", log=True) if table["bound"].gt(0).any() else None


def parts(findings: Findings, unit_s: float, time: Figure) -> Figure | None:
    """Plot the time of an update, over the run."""
    whole = findings.whole
    x = places(whole["begin_s"] / unit_s)
    series = [
        {"name": part, "colour": f"c{index}", "x": x, "y": numbers(whole[part])} for index, part in enumerate(PARTS)
    ]
    return lines(series, time, "time per update (ms)", zero=True, stacked=True)


def rank_parts(findings: Findings) -> Figure | None:
    """Plot the time of an update, by rank."""
    total = findings.speed.groupby("rank")[["updates", *PARTS]].sum()
    per_update = total[[*PARTS]].mul(1e3 / total["updates"], axis=0)
    return _bars(per_update, {part: f"c{index}" for index, part in enumerate(PARTS)}, "time per update (ms)")


def _bars(table: pd.DataFrame, colours: dict[str, str], y: str, x: str = "rank") -> Figure | None:
    """Make stacked bars, one for each rank."""
    if len(table) < 2:
        return None
    ranks = [int(rank) for rank in table.index]
    series = [
        {"name": name, "colour": colour, "x": ranks, "y": numbers(table[name])} for name, colour in colours.items()
    ]
    return {"kind": "bars", "x": x, "from": -0.6, "to": max(ranks) + 0.6, "y": y, "series": series}


def edges(findings: Findings) -> Figure | None:
    """Plot the graph of ranks by the age of its messages, and the staleness of each edge."""
    table = findings.edges
    if table.empty:
        return None
    rows = findings.ranks
    age_ms = 1e3 * table["age_median_s"]
    return {
        "kind": "edges",
        "square": True,
        "staleness": f"median staleness ({staleness_unit(findings.run)})",
        **{"x": "sender", "from": -0.5, "to": rows - 0.5, "rows": rows},
        "edges": [
            [int(sender), int(receiver), *numbers(measures)]
            for sender, receiver, *measures in zip(
                table["sender"], table["receiver"], age_ms, table["staleness_median"], strict=True
            )
        ],
        "colours": _scale("median age (ms)", age_ms.median(), max(2 * age_ms.median(), age_ms.max())),
    }


def fates(findings: Findings) -> Figure | None:
    """Plot what became of the messages to each rank."""
    table = findings.fates.set_index("rank")[list(FATES)]
    if not table.to_numpy().sum():
        return None
    share = 100 * table.div(table.sum(axis=1).clip(lower=1), axis=0)
    return _bars(share, dict(zip(FATES, ("c0", "c4", "c1"), strict=True)), "share of messages (%)", "receiver")


def events(findings: Findings, unit_s: float, time: Figure) -> Figure:
    """Plot the time line of the ranks."""
    rows = findings.ranks
    return {
        "kind": "events",
        **time,
        "rows": rows,
        "height": _height(rows),
        "alive": [
            {"rank": int(rank), "from": begin / unit_s, "to": end / unit_s}
            for rank, begin, end in findings.alive[["rank", "from", "to"]].itertuples(index=False)
        ],
        "events": [
            {
                **{"rank": int(row.rank), "kind": row.kind, "words": f"rank {row.rank}, {row.kind}: {row.what}"},
                **{"from": row.begin_s / unit_s, "to": row.end_s / unit_s},
            }
            for row in findings.events.sort_values("kind", key=lambda kind: kind == RESTART, kind="stable")
            .head(EVENTS)
            .itertuples()
        ],
        "kinds": {
            # What others tell of a silent rank is to be seen on its line.
            kind: {"colour": colour, "symbol": symbol, "width": 9 if kind == "silent" else 3}
            for kind, (colour, symbol) in MARKS.items()
            if (findings.events["kind"] == kind).any()
        },
    }
