"""Which method learns most surely? Tables and a figure from a CSV that benchmarks/evidence/gather.py has written.

    gala-mpi-analysis robustness benchmarks/results/evidence/robustness.csv --where all_simulators=256
    gala-mpi-analysis robustness benchmarks/results/evidence/mixing-rules.csv --methods gossip fresh

The first table has a line for each task and method. A task's level is the mean return of all its runs of
stable-baselines3, whatever --where says. `reached` counts the runs that ended at the level or above. `iqm` is the mean
of the middle half of the returns. Intervals are of 95 %, by a bootstrap; with few seeds they are too narrow.

The second table and the figure are over the tasks that all methods have. They are those of `gala-mpi-analysis
compare`, which says how scores are scaled. The last column is the probability that a run of the method beats one of
the first of --methods. The figure goes to --out (by default the CSV's folder), under the CSV's name.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from gala_analysis import compare
from gala_analysis.command_line import given_path, output, parser_of, say
from gala_analysis.evidence import markdown, read
from gala_analysis.rank_file import RunError

PEER = "stable-baselines3"
# An exit code.
DIVERGED = 4


def chosen(path: Path, where: list[str], methods: list[str], worst: pd.Series) -> pd.DataFrame:
    """Runs with `group`, `task` and `episode_return`, by the order of the methods. Raises RunError.

    `worst` is the least return of each task.
    """
    data, _ = read(path, where)
    known = [*data["method"].dropna().unique()]
    if unknown := [name for name in methods if name not in known]:
        raise RunError(f"--methods {unknown[0]}: cannot be used; expected some of {', '.join(known)}")
    data = pd.concat(data[data["method"] == name] for name in dict.fromkeys(methods or known))
    if data.duplicated(["method", "env", "seed"]).any():
        raise RunError(f"{path}: a method has several runs of a task and seed; expected --where, to take one of them")
    # A run that has diverged, or finished no episode, counts as the worst of its task.
    returns = data["mean_return"].mask(data["exit_code"] == DIVERGED)
    data = data.assign(mean_return=returns, episode_return=returns.fillna(data["env"].map(worst)))
    return data.assign(group=data["method"], task=data["env"])


def _interval(value: float, low: float, high: float) -> str:
    return f"{value:.3g}" if np.isnan(low) else f"{value:.3g} ({low:.3g} to {high:.3g})"


def by_task(runs: pd.DataFrame, level: pd.Series) -> str:
    """The first table."""
    rows = []
    for (task, method), own in runs.sort_values("task", kind="stable").groupby(["task", "group"], sort=False):
        returns = own["episode_return"].to_numpy(float)
        against = [f"{level[task]:.3g}", str((own["mean_return"] >= level[task]).sum())] if task in level else ["", ""]
        middle = _interval(*compare.estimate(compare.middle, [returns]))
        rows.append([task, method, str(len(own)), *against, middle, f"{returns.min():.3g}", f"{returns.max():.3g}"])
    return markdown(["task", "method", "seeds", "level", "reached", "iqm", "least", "greatest"], rows)


def over_tasks(runs: pd.DataFrame, picture: Path) -> str:
    """The second table; draws the figure."""
    table, first = compare.scored(runs), runs["group"].iloc[0]
    groups, profiles, pairs = compare.measures(table)
    pairs = pairs[pairs["group"] == first]
    # Each of the others against the first.
    turned = {"probability": 1 - pairs["probability"], "low": 1 - pairs["high"], "high": 1 - pairs["low"]}
    pairs = pairs.assign(group=pairs["other"], other=first, **turned)
    unit = "return" if table["task"].nunique() == 1 else "scaled return"
    compare.draw((table, groups, profiles, pairs), "method", unit, picture)
    beats = {row.group: _interval(row.probability, row.low, row.high) for row in pairs.itertuples()}
    rows = [
        [row.group, str(row.runs), _interval(row.iqm, row.low, row.high), beats.get(row.group, "")]
        for row in groups.itertuples()
    ]
    return markdown(["method", "runs", f"iqm of the {unit}", f"beats {first}"], rows)


def main(arguments: Sequence[str]) -> None:
    """The command line."""
    parser = parser_of("robustness", __doc__)
    parser.add_argument("table", type=given_path, metavar="CSV", help="runs of a question")
    parser.add_argument("--where", nargs="*", default=[], metavar="SETTING=VALUE", help="take these runs alone")
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD", help="these alone, in this order")
    parser.add_argument("--out", type=given_path, help="folder for the figure; by default that of the CSV")
    args = parser.parse_args(arguments)
    whole, _ = read(args.table, [])
    if absent := [name for name in ("method", "env") if name not in whole]:
        raise RunError(f"{args.table}: has no column {absent[0]}; expected a question that compares methods")
    level = whole[whole["method"] == PEER].groupby("env")["mean_return"].mean()
    runs = chosen(args.table, args.where, args.methods, whole.groupby("env")["mean_return"].min())
    say(by_task(runs, level))
    shared = runs[runs.groupby("task")["group"].transform("nunique") == runs["group"].nunique()]
    if shared.empty:
        say("", "no task has runs of all these methods yet")
        return
    picture = output(args.out or args.table.parent, f"{args.table.stem}.png")
    say("", f"over {', '.join(sorted(shared['task'].unique()))}", "", over_tasks(shared, picture), "", picture)
