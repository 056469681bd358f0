"""Compare groups of runs: a paper's tables, and which setting learns better, with confidence intervals.

    gala-mpi-analysis compare runs/* --by exchange
    gala-mpi-analysis compare runs/* --by learning-rate --x time --out rates.pdf
    gala-mpi-analysis compare runs/study/*/*/seed-* --by method

A run's return is that of its evaluation, if all runs have one from gala-mpi study or gala-mpi eval --score. Otherwise
it is the mean of its last --window episodes of training. Runs on one environment are then compared at the step count
that all of them reached, or with --x time at the same training time, and a run that is much shorter than is usual in
every group is left out.

Give each group several runs that differ only in --seed; unlike runs form separate groups. Only those environments
count that all groups share. Other arguments, wrappers, time limits or solver commands make another environment. If all
are among the 57 Atari games, scores are human-normalised. Otherwise, with several environments, they are scaled from 0
(an environment's worst run) to 1 (its best), and one on which all runs scored alike is left out of the aggregates.

Writes a figure and these tables to --out (default: the first run's folder). Each names its protocol.

compare.md, .tex      returns by environment, aggregate scores and costs, in Markdown and LaTeX
compare.csv           per run: run, group (its value of --by), task (the environment), at (the steps or seconds
                      of the comparison), episode_return, score, name (the task's, in short), random, human
compare-games.csv     per task and group: task, name, group, runs, mean_return, standard_error, score, random, human
compare-groups.csv    per group: group, runs, iqm (interquartile mean of the scores), low, high; median and mean (of
                      the tasks' mean scores) and, given its five games, atari_5, each with its own _low and _high
compare-profiles.csv  performance profiles: group, score, share (of the group's runs above that score), low, high
compare-pairs.csv     per pair of groups: group, other, probability (of improvement over the other), low, high
compare-costs.csv     means per group: group, ranks, frames, seconds, frames_per_s (their quotient), and where they were
                      recorded cores, utilisation (of the GPUs), power_w and energy_wh (of GPUs and CPUs)

low and high bound a 95 % confidence interval from a bootstrap stratified by environment. They are empty if a group has
a single run on some environment. The metrics follow Agarwal et al., Deep Reinforcement Learning at the Edge of the
Statistical Precipice, 2021. atari_5 estimates the median of all 57 games, as in Aitchison et al., Atari-5, 2023.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from gala_analysis import aggregates, paper_tables
from gala_analysis.aggregates import estimate
from gala_analysis.command_line import Given, add_ignore, count, options, output, outputs, read_runs, say, write
from gala_analysis.efficiency import cost
from gala_analysis.scores import UNITS, evaluation_scores, score_unit, scores, stored_score
from gala_analysis.style import GREY, add_footnote, drawing, look, plain
from gala_mpi.runs.atari57 import ATARI_5

PROFILE_POINTS = 101
# A few games reach a hundred times the human score, and would squeeze all others into a corner of the figure.
HIGHEST_SHOWN = 8.0
# A profile has an interval at each point, so it gets fewer resamples than an aggregate, as in rliable.
PROFILE_RESAMPLES = 2000


def by_game(table: pd.DataFrame) -> pd.DataFrame:
    """Make the rows of compare-games.csv from those of compare.csv."""
    columns = {
        "runs": ("run", "size"),
        "mean_return": ("episode_return", "mean"),
        "standard_error": ("episode_return", "sem"),
        "score": ("score", "mean"),
        "random": ("random", "first"),
        "human": ("human", "first"),
    }
    return table.groupby(["task", "name", "group"], sort=False).agg(**columns).reset_index()


def measures(table: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame]:
    """Make the tables of groups, profiles and pairs, with the columns of the module's docstring."""
    counted = table.dropna(subset="score") if score_unit(table) == paper_tables.SCALED else table
    of_group = {
        str(group): {str(name): own["score"].to_numpy(float) for name, own in rows.groupby("name")}
        for group, rows in counted.groupby("group", sort=False)
    }
    has_atari_5 = score_unit(table) == paper_tables.HUMAN_NORMALISED and ATARI_5.keys() <= set(table["name"])
    highest = table["score"].max()
    if score_unit(table) == paper_tables.HUMAN_NORMALISED:
        highest = min(highest, max(HIGHEST_SHOWN, table["score"].quantile(0.75)))
    thresholds = np.linspace(table["score"].min(), highest, PROFILE_POINTS)
    groups = []
    profiles = []
    for group, own in of_group.items():
        tasks = list(own.values())
        row = {"group": group, "runs": sum(map(len, tasks))}
        row |= zip(("iqm", "low", "high"), estimate(aggregates.interquartile_mean, tasks), strict=True)
        others = {"median": (aggregates.median, tasks), "mean": (aggregates.mean, tasks)}
        if has_atari_5:
            others["atari_5"] = aggregates.predicted_median([*ATARI_5.values()]), [own[game] for game in ATARI_5]
        for name, arguments in others.items():
            row |= zip((name, f"{name}_low", f"{name}_high"), estimate(*arguments), strict=True)
        groups.append(row)
        profiles += [(group, at, *estimate(aggregates.share_above(at), tasks, PROFILE_RESAMPLES)) for at in thresholds]
    pairs = []
    for one, other in itertools.combinations(of_group, 2):
        if shared := [task for task in of_group[one] if task in of_group[other]]:
            tasks = [of_group[group][task] for group in (one, other) for task in shared]
            pairs.append((one, other, *estimate(aggregates.probability_of_improvement, tasks)))
    return (
        pd.DataFrame(groups),
        pd.DataFrame(profiles, columns=["group", "score", "share", "low", "high"]),
        pd.DataFrame(pairs, columns=["group", "other", "probability", "low", "high"]),
    )


def mean_costs(table: pd.DataFrame, runs: Sequence[Given]) -> pd.DataFrame:
    """Make the rows of compare-costs.csv, for those `runs` that have a row in compare.csv."""
    by_name = {given.name: given.run for given in runs}
    costs = pd.DataFrame([cost(by_name[name]) for name in table["run"]])
    joules = costs["joules_per_million_frames"] * costs["frames"] / 1e6
    costs = costs.assign(group=table["group"], power_w=joules / costs["seconds"], energy_wh=joules / 3600)
    columns = ["ranks", "cores", "frames", "seconds", "frames_per_s", "utilisation", "power_w", "energy_wh"]
    means = costs.groupby("group", sort=False)[columns].mean().reset_index()
    # The mean of the runs' own rates would not agree with the mean frames and seconds beside it.
    return means.assign(frames_per_s=means["frames"] / means["seconds"].where(means["seconds"] > 0))


def draw_estimates(axes: Axes, labels: Sequence[str], table: pd.DataFrame, column: str, colours: Sequence[str]) -> None:
    """Draw a line for each row of a table: its value, and the interval.

    Args:
        axes: Where to draw.
        labels: The name of each row.
        table: The rows, with the bounds of their intervals.
        column: The column of the values.
        colours: The colour of each row.
    """
    places = np.arange(len(table))
    axes.hlines(places, table["low"], table["high"], color=colours, linewidth=6, alpha=0.4)
    axes.scatter(table[column], places, color=colours, marker="D", zorder=3)
    axes.set_yticks(places, [plain(label) for label in labels])
    axes.set_ylim(max(len(table), 1) - 0.5, -0.5)


def draw(tables: Sequence[pd.DataFrame], by: str, unit: str, path: Path, note: str = "") -> None:
    """Draw the middle of each group, the profiles, and which group beats which.

    Args:
        tables: The rows of compare.csv, and what `measures` has made of them.
        by: The setting that the runs are grouped by.
        unit: What the scores are called.
        path: The file to write.
        note: The text below the figure.
    """
    table, groups, profiles, pairs = tables
    looks = [look(index) for index in range(len(groups))]
    colours = [one["color"] for one in looks]
    heights = [len(groups) + 1, 6, max(len(pairs), 1) + 1]
    with drawing(path, 3, 1, (7.5, 0.45 * sum(heights) + 2), height_ratios=heights) as (figure, axes):
        add_footnote(figure, note)
        top, profile, bottom = axes[:, 0]
        draw_estimates(top, groups["group"], groups, "iqm", colours)
        place = {group: index for index, group in enumerate(groups["group"])}
        shown = table[table["score"] <= profiles["score"].max()]
        top.plot(shown["score"], shown["group"].map(place) + 0.25, "|", color=GREY, markersize=8)
        top.set_xlabel(f"interquartile mean ({unit}); | is a run")
        protocol = textwrap.fill(paper_tables.name_protocol(table), 80)
        bands = "; bands are 95 % intervals" if groups["low"].notna().any() else ""
        top.set_title(plain(f"by {by}{bands}\n{protocol}"))
        for index, (group, rows) in enumerate(profiles.groupby("group", sort=False)):
            profile.step(rows["score"], rows["share"], where="post", label=plain(group), **looks[index])
            profile.fill_between(
                rows["score"], rows["low"], rows["high"], step="post", color=colours[index], alpha=0.15
            )
        profile.set_xlabel(unit)
        profile.set_ylabel("share of runs\nabove it")
        profile.legend(loc="lower left")
        draw_estimates(bottom, pairs["group"] + " beats " + pairs["other"], pairs, "probability", [GREY] * len(pairs))
        bottom.axvline(0.5, color="black", linewidth=0.8)
        bottom.set_xlim(0, 1)
        bottom.set_xlabel("probability")


def _interval(low: float, high: float, form: str) -> str:
    return f"{low:{form}} to {high:{form}}" if np.isfinite(low) else "too few seeds for an interval"


def main(arguments: Sequence[str]) -> None:
    """Run the command."""
    parser = options("compare", __doc__, groups=True)
    add_ignore(parser)
    parser.add_argument("--window", type=count, default=100, help="episodes to average over (default 100)")
    parser.add_argument(
        "--x", type=str.lower, choices=("steps", "time"), help="compare training at equal steps (default) or equal time"
    )
    about = "the returns to compare; by default those of evaluation, if all runs have one and --x is not given"
    parser.add_argument("--score", type=str.lower, choices=("evaluation", "training"), help=about)
    parser.add_argument("--note", default="", help="a sentence to end each caption with")
    args = parser.parse_args(arguments)
    if args.x and args.score == "evaluation":
        parser.error("--x applies only to the returns of training; leave it out, or give --score training")
    runs = read_runs(args)
    is_evaluated = args.score == "evaluation"
    if not (args.score or args.x):
        is_evaluated = all(stored_score(given.run) for given in runs)
    x = args.x or "steps"
    table = evaluation_scores(runs) if is_evaluated else scores(runs, x, args.window)
    groups, profiles, pairs = measures(table)
    games = by_game(table)
    costs = mean_costs(table, runs)

    picture, of_runs, *paths = outputs(args, "compare", "games", "groups", "profiles", "pairs", "costs")
    write(of_runs, [table])
    for path, rows in zip(paths, (games, groups, profiles, pairs, costs), strict=True):
        write(path, [rows.assign(protocol=paper_tables.name_protocol(table))])
    note = args.note
    if len(table) < len(runs):
        note = f"Left out: {len(runs) - len(table)} of {len(runs)} runs, which cannot be compared. {note}"
    explanation = paper_tables.explain_aggregates(table, score_unit(table))
    aggregates_note = f"{explanation} {note}".strip()
    printed = [
        paper_tables.returns_table(games, table, note),
        paper_tables.aggregates_table(groups, table, score_unit(table), aggregates_note),
        paper_tables.costs_table(costs, table, note),
    ]
    texts = [output(picture.parent, f"{picture.stem}{ending}") for ending in (".md", ".tex")]
    for path, formatted in zip(texts, (paper_tables.as_markdown, paper_tables.as_latex), strict=True):
        path.write_text(formatted(printed), "utf-8", "backslashreplace")
    draw((table, groups, profiles, pairs), args.by, score_unit(table), picture, aggregates_note)

    say(printed[0].as_markdown())
    if not is_evaluated:
        for task, at in table.groupby("task", sort=False)["at"].first().items():
            say(f"{task}: compared at {at:,.0f} {UNITS[x]}")
    say(f"interquartile mean of the {score_unit(table)}:")
    for row in groups.itertuples():
        counted = f"{row.runs} run{'s' * (row.runs != 1)}"
        say(f"{args.by} {row.group}: {row.iqm:.4g} ({_interval(row.low, row.high, '.4g')}), {counted}")
    for row in pairs.itertuples():
        say(f"{row.group} beats {row.other} in {row.probability:.0%} of pairs ({_interval(row.low, row.high, '.0%')})")
    if explanation:
        say(explanation)
    say(picture, *texts, of_runs, *paths)
