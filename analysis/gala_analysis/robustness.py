"""Which method learns most reliably? Tables and a figure from a CSV of benchmarks/learning/evidence/gather.py.

    gala-mpi-analysis robustness benchmarks/results/evidence/robustness.csv --where all_simulators=256
    gala-mpi-analysis robustness benchmarks/results/evidence/robustness.csv --x all_simulators --methods ring

The first table has a line for each task and method. A task's level is the mean return of all its runs of
stable-baselines3, whatever --where says. `reached` counts the runs that ended at the level or above. `iqm` is the mean
of the middle half of the returns. Intervals are of 95 %, by a bootstrap; with few seeds they are too narrow.

The second table and the figure are over the tasks that all methods have. They are those of `gala-mpi-analysis
compare`, which says how scores are scaled. The last column is the probability that a run of the method beats one of
the first of --methods. The figure goes to --out (by default the CSV's folder), under the CSV's name.

--x compares the methods at each value of a setting. Runs that do not name the setting are left out. The second table
then has a line for each value and method that has runs of all its tasks. All lines share one scale, and a method is
compared with the first at the same value. The figure shows the first table.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from gala_analysis import compare
from gala_analysis.command_line import given_path, output, parser_of, say
from gala_analysis.evidence import WHERE_HELP, markdown, read
from gala_analysis.style import GREY, drawing, look, plain
from gala_mpi.runs.reader import RunError

PEER = "stable-baselines3"
# An exit code.
DIVERGED = 4


def chosen(path: Path, where: list[str], methods: list[str], worst: pd.Series, x: str | None) -> pd.DataFrame:
    """Runs with `group`, `task` and `episode_return`, by the order of the methods. Raises RunError.

    `worst` is the least return of each task. A method may have a run of a task and seed for each value of `x`.
    """
    data, differing = read(path, where)
    apart = ["method", "env", "seed"]
    if x is not None:
        if x not in (allowed := [name for name in differing if name not in apart]):
            raise RunError(
                f"--x {x}: invalid value; expected a setting that varies: {', '.join(allowed) or 'none does'}"
            )
        data, apart = data.dropna(subset=x), [*apart, x]
    known = [*data["method"].dropna().unique()]
    if unknown := [name for name in methods if name not in known]:
        raise RunError(f"--methods {unknown[0]}: invalid value; expected some of {', '.join(known)}")
    data = pd.concat(data[data["method"] == name] for name in dict.fromkeys(methods or known))
    if data.duplicated(apart).any():
        raise RunError(f"{path}: a method has several runs of a task and seed; expected --where, to take one of them")
    # A run that has diverged, or finished no episode, counts as the worst of its task.
    returns = data["mean_return"].mask(data["exit_code"] == DIVERGED)
    data = data.assign(mean_return=returns, episode_return=returns.fillna(data["env"].map(worst)))
    return data.assign(group=data["method"], task=data["env"])


def _interval(value: float, low: float, high: float) -> str:
    return f"{value:.3g}" if np.isnan(low) else f"{value:.3g} ({low:.3g} to {high:.3g})"


def _returns(runs: pd.DataFrame) -> tuple[float, float, float]:
    """The interquartile mean of the runs of one task, and its interval."""
    return compare.estimate(compare.middle, [runs["episode_return"].to_numpy(float)])


def _reached(runs: pd.DataFrame, level: pd.Series) -> pd.Series:
    """Whether each run ended at the level of its task or above."""
    return runs["mean_return"] >= runs["task"].map(level)


def by_task(runs: pd.DataFrame, level: pd.Series, x: str | None) -> str:
    """The first table."""
    rows, keys = [], ["task", x] if x else ["task"]
    for (task, *names), own in runs.sort_values(keys, kind="stable").groupby([*keys, "group"], sort=False):
        against = [f"{level[task]:.3g}", str(_reached(own, level).sum())] if task in level else ["", ""]
        extremes = [f"{value:.3g}" for value in own["episode_return"].agg(["min", "max"])]
        rows.append([task, *map(str, names), str(len(own)), *against, _interval(*_returns(own)), *extremes])
    return markdown([*keys, "method", "seeds", "level", "reached", "iqm", "least", "greatest"], rows)


def over_tasks(runs: pd.DataFrame, picture: Path) -> str:
    """The second table; draws the figure."""
    table, first = compare.scored(runs), runs["group"].iloc[0]
    groups, profiles, pairs = compare.measures(table)
    pairs = pairs[pairs["group"] == first]
    # Each of the others against the first.
    turned = {"probability": 1 - pairs["probability"], "low": 1 - pairs["high"], "high": 1 - pairs["low"]}
    pairs = pairs.assign(group=pairs["other"], other=first, **turned)
    unit = compare.unit_of(table)
    compare.draw((table, groups, profiles, pairs), "method", unit, picture)
    beats = {row.group: _interval(row.probability, row.low, row.high) for row in pairs.itertuples()}
    rows = [
        [row.group, str(row.runs), _interval(row.iqm, row.low, row.high), beats.get(row.group, "")]
        for row in groups.itertuples()
    ]
    return markdown(["method", "runs", f"iqm of the {unit}", f"beats {first}"], rows)


def by_value(runs: pd.DataFrame, level: pd.Series, x: str) -> str:
    """The second table with --x."""
    tasks, first, rows = {*runs["task"]}, runs["group"].iloc[0], []
    whole = runs[runs.groupby([x, "group"])["task"].transform("nunique") == len(tasks)]
    for value, together in compare.scored(whole).groupby(x):
        scores = {}
        for method, own in together.groupby("group", sort=False):
            scores[method] = [one.to_numpy(float) for _, one in own.groupby("task")["score"]]
            reached = str(_reached(own, level).sum()) if tasks <= {*level.index} else ""
            middle, beats = _interval(*compare.estimate(compare.middle, scores[method])), ""
            if method != first and first in scores:
                beats = _interval(*compare.estimate(compare.better, scores[method] + scores[first]))
            rows.append([str(value), method, str(len(own)), reached, middle, beats])
    return markdown([x, "method", "runs", "reached", f"iqm of the {compare.unit_of(runs)}", f"beats {first}"], rows)


def draw(runs: pd.DataFrame, level: pd.Series, x: str, path: Path) -> None:
    """A column for each task: its returns against `x`, and below them the share of runs that reached its level."""
    values, methods, tasks = sorted(runs[x].unique()), [*runs["group"].unique()], sorted(runs["task"].unique())
    size, lines = (max(3.6 * len(tasks), 7.5), 6), {}
    with drawing(path, 2, len(tasks), size, sharex=True, height_ratios=[2, 1]) as (figure, axes):
        for (method, task), own in runs.groupby(["group", "task"], sort=False):
            (top, bottom), index = axes[:, tasks.index(task)], methods.index(method)
            # Side by side, or equal methods would hide each other.
            places = own[x].map(values.index) + 0.25 * ((index + 0.5) / len(methods) - 0.5)
            at, middle, low, high = np.transpose([(place, *_returns(one)) for place, one in own.groupby(places)])
            style = look(index)
            top.plot(places, own["episode_return"], ".", color=style["color"], markersize=4, alpha=0.6)
            top.vlines(at, low, high, color=style["color"], linewidth=6, alpha=0.3)
            (lines[plain(method)],) = top.plot(at, middle, marker="_", markersize=10, **style)
            if task in level:
                bottom.plot(at, _reached(own, level).groupby(places).mean(), marker=".", **style)
        for task, (top, bottom) in zip(tasks, axes.T, strict=True):
            if task in level:
                lines[f"level of {PEER}"] = top.axhline(level[task], color=GREY, linewidth=1)
            top.set_title(plain(task))
            bottom.set(xlabel=x.replace("_", " "), ylim=(-0.05, 1.05))
            bottom.set_xticks(range(len(values)), [plain(str(value)) for value in values])
        axes[0, 0].set_ylabel("return: iqm with its 95 % interval\n(a dot is a run)")
        axes[1, 0].set_ylabel("share of runs\nthat reached the level")
        figure.legend(lines.values(), lines, loc="outside lower center", ncols=3)


def main(arguments: Sequence[str]) -> None:
    """The command line."""
    parser = parser_of("robustness", __doc__)
    parser.add_argument("table", type=given_path, metavar="CSV", help="results of an experiment grid")
    parser.add_argument("--where", nargs="*", default=[], metavar="SETTING=VALUE", help=WHERE_HELP)
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD", help="only these, in this order")
    parser.add_argument("--x", metavar="SETTING", help="compare the methods at each value of this setting")
    parser.add_argument("--out", type=given_path, help="folder for the figure; by default that of the CSV")
    args = parser.parse_args(arguments)
    whole, _ = read(args.table, [])
    if absent := [name for name in ("method", "env") if name not in whole]:
        raise RunError(f"{args.table}: has no column {absent[0]}; expected a question that compares methods")
    level = whole[whole["method"] == PEER].groupby("env")["mean_return"].mean()
    runs = chosen(args.table, args.where, args.methods, whole.groupby("env")["mean_return"].min(), args.x)
    say(by_task(runs, level, args.x))
    shared = runs[runs.groupby("task")["group"].transform("nunique") == runs["group"].nunique()]
    if shared.empty:
        say("", "no task has runs of all these methods yet")
        return
    picture = output(args.out or args.table.parent, f"{args.table.stem}.png")
    if args.x:
        draw(runs, level, args.x, picture)
        second = by_value(shared, level, args.x)
    else:
        second = over_tasks(shared, picture)
    say("", f"over {', '.join(sorted(shared['task'].unique()))}", "", second, "", picture)
