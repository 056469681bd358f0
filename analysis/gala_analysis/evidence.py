"""What experiments say: a table and a figure from a CSV that benchmarks/learning/evidence/gather.py has written.

    gala-mpi-analysis evidence benchmarks/results/evidence/epsilon-ball.csv --x ranks --where topology=ring
    gala-mpi-analysis evidence epsilon-ball.csv --numbers radius --slopes gap --where topology=ring

Runs that differ in nothing but their seed are one line of the table: the median of each number, with the least and the
greatest behind it. `blind` counts the runs at whose end values no longer varied with what was seen (explained variance
below 0.0001 in size). A setting that a run took from its preset is left empty, and `--where setting=` takes such runs.
In the figure each run that names --x is a dot, and lines join the medians. It goes to --out (by default the CSV's
folder), under the CSV's name.

--by names the settings that the table shows. They must tell its lines apart. `--by method` leaves out the settings that
follow from the method, such as the ranks.

--slopes fits a power law, by least squares of the logarithms: each number is a constant times a power of each of the
columns named. It prints the powers with their 95 % intervals. Runs without a value above 0 in these are left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from scipy import stats

from gala_analysis.command_line import given_path, output, parser_of, say
from gala_analysis.style import COLOURS, drawing, plain
from gala_mpi.runs.reader import RunError
from gala_mpi.units import count_of, rounded

# All other columns are settings.
FACTS = ["run", "commit", "machine", "exit_code", "starts", "steps"]
NUMBERS = ["explained_variance", "dead_units", "greatest_update", "update_norm", "entropy", "mean_return"]
DRAWN = ["explained_variance", "dead_units", "mean_return"]
# Not every run has these.
FURTHER = ["seconds", "radius", "bound", "expected", "radius_to_bound", "sure", "gap"]
FURTHER += ["steps_to_level", "seconds_to_level", "correlation", "correlation_error", "diversity"]
BLIND_BELOW = 1e-4
WHERE_HELP = "keep only these runs; repeat a setting to keep several of its values"


def read(path: Path, where: list[str]) -> tuple[pd.DataFrame, list[str]]:
    """The runs that `where` takes, and the settings beside the seed in which they differ.

    Each condition is `setting=value`. A setting that is named several times may have any of those values.
    """
    data = pd.read_csv(path)
    if absent := [name for name in ("seed", *FACTS, *NUMBERS) if name not in data]:
        raise RunError(f"{path}: has no column {absent[0]}; expected a table of benchmarks/learning/evidence/gather.py")
    settings = [name for name in data if name not in (*FACTS, *NUMBERS, *FURTHER)]
    # Or whole numbers would be 1.0 in a column with gaps.
    data[settings] = data[settings].convert_dtypes()
    taken: dict[str, pd.Series] = {}
    for condition in where:
        name, _, value = condition.partition("=")
        if name not in settings:
            raise RunError(f"--where {condition}: invalid value; expected NAME=VALUE of {', '.join(settings)}")
        # 1 is 1.0 too.
        same = pd.to_numeric(data[name], errors="coerce") == pd.to_numeric(value, errors="coerce")
        taken[name] = (data[name].astype(object).map(_named) == value) | same.fillna(False) | taken.get(name, False)
    for rows in taken.values():
        data = data.loc[rows]
    if data.empty:
        raise RunError(f"{path}: has no such run yet")
    return data, [name for name in settings if name != "seed" and data[name].nunique(dropna=False) > 1]


def groups(data: pd.DataFrame, names: list[str]) -> list[tuple[tuple[Any, ...], pd.DataFrame]]:
    """The runs by their values of these settings; all together for none."""
    return [*data.groupby(names, dropna=False)] if names else [((), data)]


def shown(data: pd.DataFrame, differing: list[str], by: list[str]) -> list[str]:
    """The settings that name the lines of the table. Raises RunError if `by` would put unlike runs into one line."""
    if not by:
        return differing
    for name in by:
        _check_differs("--by", name, differing)
    if mixed := differing_beside(data, differing, by):
        raise RunError(f"--by {' '.join(by)}: other settings differ; expected {mixed[0]} in it too, or in --where")
    return by


def _check_differs(option: str, name: str, differing: list[str]) -> None:
    if name not in differing:
        raise RunError(f"{option} {name}: invalid value; expected one of {', '.join(differing) or 'several settings'}")


def differing_beside(data: pd.DataFrame, differing: list[str], by: list[str]) -> list[str]:
    """The settings in which runs differ even if they agree in those of `by`."""
    return [name for name in differing if data.groupby(by, dropna=False)[name].nunique(dropna=False).max() > 1]


def table(data: pd.DataFrame, differing: list[str], numbers: list[str]) -> str:
    """In Markdown."""
    lines = []
    for chosen, runs in groups(data, differing):
        blind = (runs["explained_variance"].abs() < BLIND_BELOW).sum()
        seeds = " ".join(map(str, sorted(runs["seed"])))
        lines.append([*map(_named, chosen), seeds, str(blind), *(_spread(runs[name]) for name in numbers)])
    return markdown([*differing, "seeds", "blind", *numbers], lines)


def markdown(head: list[str], rows: list[list[str]]) -> str:
    """A table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in [head, ["---"] * len(head), *rows])


def _named(value: Any) -> str:
    return "" if pd.isna(value) else str(value)


def _spread(values: pd.Series) -> str:
    if (known := values.dropna()).empty:
        return ""
    spread = f" ({rounded(known.min())} to {rounded(known.max())})" if len(known) > 1 else ""
    # Such as steps to a level that some have not reached.
    some = f", in {len(known)} of {len(values)}" if len(known) < len(values) else ""
    return f"{rounded(known.median())}{spread}{some}"


def slopes(data: pd.DataFrame, number: str, columns: list[str]) -> str:
    """The power law of a number, in words. Raises RunError if the runs do not tell the powers apart."""
    values = data[[number, *columns]].to_numpy(float, na_value=np.nan)
    logs = np.log(values[(values > 0).all(axis=1)])
    inputs, free = np.column_stack([logs[:, 1:], np.ones(len(logs))]), len(logs) - len(columns) - 1
    if free < 1 or np.linalg.matrix_rank(inputs) <= len(columns):
        raise RunError(f"--slopes {' '.join(columns)}: too few runs differ in each of them for a fit")
    powers, (squares,), *_ = np.linalg.lstsq(inputs, logs[:, 0])
    halves = stats.t.ppf(0.975, free) * np.sqrt(squares / free * np.diag(np.linalg.inv(inputs.T @ inputs)))
    each = (f"{name} to the power {powers[at]:.2f} (+- {halves[at]:.2f})" for at, name in enumerate(columns))
    return f"{number} grows as {', and '.join(each)}, over {len(logs)} runs"


def draw(data: pd.DataFrame, differing: list[str], x: str, numbers: list[str], path: Path) -> None:
    """One panel a number, one colour for each combination of the settings that differ beside `x`."""
    data = data.dropna(subset=x)
    # One that only follows `x`, as the steps may follow the ranks, would cut each line into dots.
    others = differing_beside(data, differing, [x])
    places = {value: place for place, value in enumerate(sorted(data[x].unique()))}
    with drawing(path, 1, len(numbers), (max(4 * len(numbers), 8), 4.4)) as (figure, (panels,)):
        for index, (chosen, runs) in enumerate(groups(data, others)):
            named = ((name, value) for name, value in zip(others, chosen, strict=True) if pd.notna(value))
            label = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in named)
            style = {"color": COLOURS[index % len(COLOURS)], "marker": "osv^"[index // len(COLOURS) % 4]}
            for panel, number in zip(panels, numbers, strict=True):
                panel.plot(runs[x].map(places), runs[number], linestyle="", alpha=0.4, markersize=4, **style)
                medians = runs.groupby(x)[number].median()
                panel.plot(medians.index.map(places), medians, linewidth=1.5, markersize=4, label=plain(label), **style)
        for panel, number in zip(panels, numbers, strict=True):
            panel.set_title(number.replace("_", " "))
            panel.set_xlabel(x.replace("_", " "))
            panel.set_xticks([*places.values()], [str(value) for value in places])
        if others:
            figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)


def main(arguments: Sequence[str]) -> None:
    """The command line."""
    parser = parser_of("evidence", __doc__)
    parser.add_argument("table", type=given_path, metavar="CSV", help="results of an experiment grid")
    parser.add_argument("--x", metavar="SETTING", help="what to draw against; without it there is no figure")
    parser.add_argument("--where", nargs="*", default=[], metavar="SETTING=VALUE", help=WHERE_HELP)
    parser.add_argument("--by", nargs="+", default=[], metavar="SETTING", help="show only these settings")
    parser.add_argument("--numbers", nargs="+", metavar="NUMBER", help=f"of {', '.join(NUMBERS + FURTHER)}")
    parser.add_argument("--slopes", nargs="+", default=[], metavar="COLUMN", help="settings or numbers to fit against")
    parser.add_argument("--out", type=given_path, help="folder for the figure; by default that of the CSV")
    args = parser.parse_args(arguments)
    data, differing = read(args.table, args.where)
    known = [name for name in data.select_dtypes("number") if name not in ("seed", *FACTS)]
    for option, names in (("--numbers", args.numbers or []), ("--slopes", args.slopes)):
        if unknown := [name for name in names if name not in known]:
            raise RunError(f"{option} {unknown[0]}: invalid value; expected one of {', '.join(known)}")
    numbers = args.numbers or NUMBERS
    say(count_of(len(data), "run"), "", table(data, shown(data, differing, args.by), numbers))
    if args.slopes:
        say("", *(slopes(data, number, args.slopes) for number in numbers))
    if args.x is None:
        return
    _check_differs("--x", args.x, differing)
    picture = output(args.out or args.table.parent, f"{args.table.stem}.png")
    draw(data, differing, args.x, args.numbers or DRAWN, picture)
    say("", picture)
