"""What experiments say: a table and a figure from a CSV that benchmarks/evidence/gather.py has written.

    gala-mpi-analysis evidence benchmarks/results/evidence/why-networks-died.csv --x learning_rate --where ranks=1

Runs that differ in nothing but their seed are one line of the table: the median of each number, with the least and the
greatest behind it. `blind` counts the runs at whose end values no longer varied with what was seen (explained variance
below 0.0001 in size). A setting that a run took from its preset is left empty. In the figure each run that names --x
is a dot, and lines join the medians. It goes to --out (by default the CSV's folder), under the CSV's name.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from gala_analysis.command_line import given_path, output, parser_of, say
from gala_analysis.rank_file import RunError
from gala_analysis.style import COLOURS, drawing, plain

# All other columns are settings.
FACTS = ["run", "commit", "machine", "exit_code", "starts", "steps"]
NUMBERS = ["explained_variance", "dead_units", "greatest_update", "update_norm", "entropy", "mean_return"]
DRAWN = ["explained_variance", "dead_units", "mean_return"]
BLIND_BELOW = 1e-4


def read(path: Path, where: list[str]) -> tuple[pd.DataFrame, list[str]]:
    """Runs for which all of `where` (setting=value) holds, and the settings beside the seed in which they differ."""
    data = pd.read_csv(path)
    if absent := [name for name in ("seed", *FACTS, *NUMBERS) if name not in data]:
        raise RunError(f"{path}: has no column {absent[0]}; expected a table of benchmarks/evidence/gather.py")
    settings = [name for name in data if name not in (*FACTS, *NUMBERS)]
    # Or whole numbers would be 1.0 in a column with gaps.
    data[settings] = data[settings].convert_dtypes()
    for condition in where:
        name, _, value = condition.partition("=")
        if name not in settings:
            raise RunError(f"--where {condition}: cannot be used; expected NAME=VALUE of {', '.join(settings)}")
        data = data[data[name].astype(str) == value]
    if data.empty:
        raise RunError(f"{path}: has no such run yet")
    return data, [name for name in settings if name != "seed" and data[name].nunique(dropna=False) > 1]


def groups(data: pd.DataFrame, names: list[str]) -> list[tuple[tuple[Any, ...], pd.DataFrame]]:
    """The runs by their values of these settings; all together for none."""
    return [*data.groupby(names, dropna=False)] if names else [((), data)]


def table(data: pd.DataFrame, differing: list[str]) -> str:
    """In Markdown."""
    lines = [[*differing, "seeds", "blind", *NUMBERS], ["---"] * (len(differing) + 2 + len(NUMBERS))]
    for chosen, runs in groups(data, differing):
        blind = (runs["explained_variance"].abs() < BLIND_BELOW).sum()
        seeds = " ".join(map(str, sorted(runs["seed"])))
        lines.append([*map(_named, chosen), seeds, str(blind), *(_spread(runs[name]) for name in NUMBERS)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _named(value: Any) -> str:
    return "" if pd.isna(value) else str(value)


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _spread(values: pd.Series) -> str:
    median = _number(values.median())
    return median if len(values) == 1 else f"{median} ({_number(values.min())} to {_number(values.max())})"


def draw(data: pd.DataFrame, differing: list[str], x: str, path: Path) -> None:
    """One panel a number, one colour for each combination of the settings that differ beside `x`."""
    data = data.dropna(subset=x)
    others = [name for name in differing if name != x and data[name].nunique(dropna=False) > 1]
    places = {value: place for place, value in enumerate(sorted(data[x].unique()))}
    with drawing(path, 1, len(DRAWN), (4 * len(DRAWN), 4.4)) as (figure, (panels,)):
        for index, (chosen, runs) in enumerate(groups(data, others)):
            label = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in zip(others, chosen, strict=True))
            style = {"color": COLOURS[index % len(COLOURS)], "marker": "osv^"[index // len(COLOURS) % 4]}
            for panel, number in zip(panels, DRAWN, strict=True):
                panel.plot(runs[x].map(places), runs[number], linestyle="", alpha=0.4, markersize=4, **style)
                medians = runs.groupby(x)[number].median()
                panel.plot(medians.index.map(places), medians, linewidth=1.5, markersize=4, label=plain(label), **style)
        for panel, number in zip(panels, DRAWN, strict=True):
            panel.set_title(number.replace("_", " "))
            panel.set_xlabel(x.replace("_", " "))
            panel.set_xticks([*places.values()], [str(value) for value in places])
        if others:
            figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)


def main(arguments: Sequence[str]) -> None:
    """The command line."""
    parser = parser_of("evidence", __doc__)
    parser.add_argument("table", type=given_path, metavar="CSV", help="runs of a question")
    parser.add_argument("--x", metavar="SETTING", help="what to draw against; without it there is no figure")
    parser.add_argument("--where", nargs="*", default=[], metavar="SETTING=VALUE", help="take these runs alone")
    parser.add_argument("--out", type=given_path, help="folder for the figure; by default that of the CSV")
    args = parser.parse_args(arguments)
    data, differing = read(args.table, args.where)
    say(f"{len(data)} runs", "", table(data, differing))
    if args.x is None:
        return
    if args.x not in differing:
        raise RunError(f"--x {args.x}: cannot be used; expected one of {', '.join(differing) or 'several settings'}")
    picture = output(args.out or args.table.parent, f"{args.table.stem}.png")
    draw(data, differing, args.x, picture)
    say("", picture)
