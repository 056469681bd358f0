"""The tables that a paper prints of a comparison, in Markdown and LaTeX. Each caption names the protocol."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from gala_mpi.base.units import format_count, legible, rounded, time_unit
from gala_mpi.runs.atari57 import SOURCE

MISSING = "n/a"
AGGREGATES = {"median": "Median", "iqm": "IQM", "mean": "Mean", "atari_5": "Atari-5"}
HUMAN_NORMALISED = "human-normalised score"
SCALED = "scaled return"
RETURN = "return"
SCALES = {
    HUMAN_NORMALISED: f"Human-normalised scores (0 is random play and 1 a human, from {SOURCE})",
    SCALED: "Returns, scaled from 0 (an environment's worst run) to 1 (its best)",
    RETURN: "Returns",
}
LATEX = {
    **{letter: f"\\{letter}" for letter in "&%$#_{}"},
    **{"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "|": r"\textbar{}"},
    **{"<": r"\textless{}", ">": r"\textgreater{}", "±": r"$\pm$", "[": "{[}", "]": "{]}", "*": "{*}"},
}


@dataclass(frozen=True)
class PaperTable:
    """A table of texts, whose first column names the rows."""

    caption: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]

    def as_markdown(self) -> str:
        """Format the table and its caption. The columns are aligned, so a terminal shows it well too."""
        header, *rows = ([_for_markdown(cell) for cell in row] for row in (self.header, *self.rows))
        first, *others = (max(3, *map(len, column)) for column in zip(header, *rows, strict=True))
        rule = ["-" * first, *("-" * (width - 1) + ":" for width in others)]
        padded = ([row[0].ljust(first), *map(str.rjust, row[1:], others)] for row in (header, rule, *rows))
        lines = [f"| {' | '.join(cells)} |" for cells in padded]
        return "\n".join([*lines, "", _for_markdown(self.caption), ""])

    def as_latex(self) -> str:
        """Format the table for the package booktabs."""
        header, *rows = (" & ".join(map(_for_latex, row)) + r" \\" for row in (self.header, *self.rows))
        begin = [r"\begin{table}", r"\centering", rf"\caption{{{_for_latex(self.caption)}}}"]
        begin.append(rf"\begin{{tabular}}{{l{'r' * (len(self.header) - 1)}}}")
        body = [r"\toprule", header, r"\midrule", *rows, r"\bottomrule"]
        return "\n".join([*begin, *body, r"\end{tabular}", r"\end{table}", ""])


def _for_markdown(text: str) -> str:
    return re.sub(r"[\\|*<`$\[]|(?<!\w)_", r"\\\g<0>", " ".join(text.split()))


def _for_latex(text: str) -> str:
    escaped = "".join(LATEX.get(letter, letter) for letter in " ".join(text.split()))
    return re.sub(r"(?<![\w-])-(?=\d)", "$-$", escaped).replace("--", "-{}-")


def name_protocol(runs: pd.DataFrame) -> str:
    """Return the `protocol` of some runs. If they differ in it, say which groups or tasks have which."""
    protocols = dict(iter(runs.groupby("protocol", sort=False)))
    if len(protocols) == 1:
        return str(next(iter(protocols)))
    column = "group" if (runs.groupby("group")["protocol"].nunique() == 1).all() else "name"
    return ". ".join(f"For {', '.join(own[column].unique())}: {text}" for text, own in protocols.items())


def _caption(what: str, runs: pd.DataFrame, note: str) -> str:
    protocol = name_protocol(runs)
    return f"{what}. {protocol[0].upper()}{protocol[1:]}. {note}".rstrip()


def _number(value: float, decimals: int = 1) -> str:
    return legible(value + 0.0, decimals) if np.isfinite(value) else MISSING


def _duration(seconds: float) -> str:
    """Format a time with enough digits that a reader can check the frames per second against it."""
    unit_s, symbol = time_unit(seconds)
    return f"{rounded(seconds / unit_s)} {symbol}"


def explain_aggregates(runs: pd.DataFrame, unit: str) -> str:
    """Say which tasks the aggregates leave out, and why intervals are missing. `runs` has the rows of compare.csv."""
    sentences = []
    if unit == SCALED:
        if len(tied := runs.loc[runs["score"].isna(), "name"].unique()):
            sentences.append(f"Left out, because all runs scored alike there: {', '.join(tied)}.")
        elif (runs.groupby("task")["episode_return"].nunique() == 1).all():
            sentences.append("On each task all runs scored alike, which counts as 0.5.")
    if (runs.dropna(subset="score").groupby(["group", "task"]).size() < 2).any():
        sentences.append("A method with only one seed on some task has no intervals.")
    return " ".join(sentences)


def returns_table(games: pd.DataFrame, runs: pd.DataFrame, note: str) -> PaperTable:
    """Tabulate the return of each group on each task, with the random and human scores if there are some.

    Args:
        games: The rows of compare-games.csv.
        runs: The rows of compare.csv.
        note: The end of the caption.
    """
    groups = list(runs["group"].unique())
    references = [name for name in ("random", "human") if games[name].notna().any()]
    counts = games["runs"].unique()
    rows = []
    for name, own in games.groupby("name", sort=False):
        cells = dict.fromkeys(groups, MISSING)
        for row in own.itertuples():
            error = f" ± {_number(row.standard_error)}" if row.runs > 1 else ""
            count = f" ({row.runs})" if len(counts) > 1 else ""
            cells[row.group] = f"{_number(row.mean_return)}{error}{count}"
        known = (f"{value:,.1f}" if np.isfinite(value) else MISSING for value in own[references].iloc[0])
        rows.append([str(name), *known, *cells.values()])
    what = "Mean return ± standard error, with the number of runs in brackets"
    if len(counts) == 1:
        what = f"Mean return ± standard error of {counts[0]} runs" if counts[0] > 1 else "Return of a single run"
    header = ["Game" if references else "Environment", *map(str.title, references), *groups]
    return PaperTable(_caption(what, runs, note), header, rows)


def aggregates_table(groups: pd.DataFrame, runs: pd.DataFrame, unit: str, note: str) -> PaperTable:
    """Tabulate each group's aggregates over all tasks, with their intervals.

    Args:
        groups: The rows of compare-groups.csv.
        runs: The rows of compare.csv.
        unit: What the scores are called: a key of SCALES.
        note: The end of the caption.
    """
    shown = [name for name in AGGREGATES if name in groups]
    decimals = 1 if unit == RETURN and runs["score"].abs().max() >= 10 else 3

    def cell(row: pd.Series, name: str) -> str:
        prefix = "" if name == "iqm" else f"{name}_"
        value, low, high = (f"{row[key]:z,.{decimals}f}" for key in (name, f"{prefix}low", f"{prefix}high"))
        return value if np.isnan(row[f"{prefix}low"]) else f"{value} ({low} to {high})"

    rows = [[row["group"], *(cell(row, name) for name in shown)] for _, row in groups.iterrows()]
    tasks = runs.dropna(subset="score")["task"].nunique()
    noun = "game" if unit == HUMAN_NORMALISED else "task"
    what = f"{SCALES[unit]}, on {format_count(tasks, noun)}"
    if groups["low"].notna().any():
        what += ", with 95 % stratified bootstrap intervals"
    what += f". The median is that of the {noun}s' means, and the IQM is the mean of the middle half of all runs"
    if "atari_5" in shown:
        what += ". Atari-5 estimates the median of all 57 games"
    return PaperTable(_caption(what, runs, note), ["Method", *(AGGREGATES[name] for name in shown)], rows)


def costs_table(costs: pd.DataFrame, runs: pd.DataFrame, note: str) -> PaperTable:
    """Tabulate what a run of each group has taken. GPU use and energy have a column only if some run recorded them.

    Args:
        costs: The rows of compare-costs.csv.
        runs: The rows of compare.csv.
        note: The end of the caption.
    """
    formats: dict[str, tuple[str, Callable[[float], str]]] = {
        "ranks": ("Ranks", "{:g}".format),
        "cores": ("Cores", "{:g}".format),
        "frames": ("Frames", "{:,.0f}".format),
        "seconds": ("Time", _duration),
        "frames_per_s": ("Frames/s", legible),
        "utilisation": ("GPU use", "{:.0%}".format),
        "power_w": ("Power (W)", legible),
        "energy_wh": ("Energy (Wh)", legible),
    }
    shown = {name: form for name, form in formats.items() if costs[name].notna().any()}
    rows = [
        [row["group"], *(MISSING if np.isnan(row[name]) else form(row[name]) for name, (_, form) in shown.items())]
        for _, row in costs.iterrows()
    ]
    what = "Mean cost of training one run"
    if (costs["ranks"] > costs["cores"]).any():
        what += ". Ranks outnumbered cores, which favours methods in which no rank waits for another"
    if shown.keys() & {"utilisation", "energy_wh"}:
        what += ". GPU use and energy are those of whole devices, other jobs included, in the runs that recorded them"
    return PaperTable(_caption(what, runs, note), ["Method", *(title for title, _ in shown.values())], rows)


def as_markdown(tables: Iterable[PaperTable]) -> str:
    """Format tables as one Markdown text."""
    return "\n".join(table.as_markdown() for table in tables)


def as_latex(tables: Iterable[PaperTable]) -> str:
    """Format tables as a file for LaTeX's \\input."""
    return "\n".join([r"% Needs \usepackage{booktabs}.", *(table.as_latex() for table in tables)])
