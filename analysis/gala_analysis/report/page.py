"""The page: what is said beside the figures, and all of it in one file that asks for nothing else."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from importlib.resources import files
from typing import Any

import jinja2
import numpy as np
from markupsafe import Markup

from gala_analysis.efficiency import frames_per_step
from gala_analysis.events import RESTART
from gala_analysis.health import foremost, told
from gala_analysis.learning_curves import trusted, unseen
from gala_analysis.report import baselines, conditions, learning, model, stress, verdicts
from gala_analysis.report.figures import figures, label, looks, metric_keys
from gala_analysis.report.findings import INTERVALS, SIGNALS, WINDOW, Findings
from gala_analysis.report.machines import machines
from gala_analysis.report.wording import Verdict, lasting
from gala_analysis.style import clock
from gala_analysis.throughput import STRAGGLES, speed
from gala_analysis.user_metrics import MEANINGS, PANELS
from gala_mpi.episode_means import coverage
from gala_mpi.runs.reader import RunError
from gala_mpi.units import count_of, legible, rounded

HERE = files(__package__)
LIBRARIES = ("d3.min.js", "plot.umd.min.js")
UNKNOWN = "\N{EN DASH}"
# Listed beside the first events of all kinds.
MOST_WARNINGS = 200


def page(all_found: Sequence[Findings]) -> str:
    """The report on one or several runs as HTML."""
    environment = jinja2.Environment(
        autoescape=True, trim_blocks=True, lstrip_blocks=True, undefined=jinja2.StrictUndefined
    )
    environment.filters["set"] = typeset
    drawn = figures(all_found)
    unit_s, unit = clock(max(found.last_s for found in all_found))
    try:
        numbers = json.dumps(drawn, separators=(",", ":"), allow_nan=False)
    except ValueError as error:
        folders = ", ".join(str(found.run.folder) for found in all_found)
        raise RunError(f"{folders}: damaged metrics: some times are not finite") from error
    return environment.from_string(_text("page.html")).render(
        runs=all_found,
        figures=drawn,
        looks=looks(all_found),
        summary=[
            (section, question, [(number, answer(found)) for number, found in enumerate(all_found)])
            for section, question, answer in questions(all_found)
        ],
        facts=[dict(_measures(all_found[0]))[name] for name in ("environment", "ranks", "exchange", "time")],
        baselines=[list(baselines.table(found)) for found in all_found],
        tests=[[(test, stress.table(test)) for test in stress.current(found)] for found in all_found],
        trust=list(map(model.trusts, all_found)) if model.questions(all_found) else [],
        glance=list(glance(all_found)),
        differing=differing(all_found),
        signals=signals(all_found),
        metrics=[(name, meaning(all_found, table)) for table, name in metric_keys(all_found)],
        panels=PANELS,
        label=label,
        machines=[machines(found.run) for found in all_found],
        told=[happened(found, unit_s) for found in all_found],
        unit=unit,
        rules={**vars(verdicts), **vars(learning), "WINDOW": WINDOW, "INTERVALS": INTERVALS, "STRAGGLES": STRAGGLES},
        style=Markup(_text("page.css")),
        licences=_text("vendor/LICENSES.txt"),
        libraries=[Markup(_text(f"vendor/{name}")) for name in LIBRARIES],
        script=Markup(_text("figures.js")),
        # Within a script only "<" could end it.
        numbers=Markup(numbers.replace("<", "\\u003c")),
    )


def questions(all_found: Sequence[Findings]) -> list[tuple[str, str, Callable[[Findings], Verdict]]]:
    """The summary's questions that apply to these runs, each with its section and the function that answers it."""
    first, *others = verdicts.QUESTIONS
    tested = [*baselines.questions(all_found), *conditions.questions(all_found), *stress.questions(all_found)]
    return [first, *tested, *others, *model.questions(all_found)]


def meaning(all_found: Sequence[Findings], table: str) -> str:
    """What the metrics of a table are."""
    text = MEANINGS[table].format(window=WINDOW)
    if table != "evaluations":
        return text
    kinds = dict.fromkeys(found.evaluated_actions for found in all_found if (table, "mean_return") in found.metrics)
    return f"{text}, with {' or '.join(kinds)} actions"


def typeset(text: object) -> str:
    """A text with a true minus before numbers."""
    return re.sub(r"(?<![\w-])-(?=\d)", "\N{MINUS SIGN}", str(text))


def _text(name: str) -> str:
    return HERE.joinpath(name).read_text("utf-8")


def glance(all_found: Sequence[Findings]) -> Iterator[tuple[str, list[str]]]:
    """The measures that a paper's table would have: the name of each, and its value for each run."""
    rows = [dict(_measures(found)) for found in all_found]
    for name in dict.fromkeys(name for row in rows for name in row):
        yield name, [row.get(name, UNKNOWN) for row in rows]


def _measures(found: Findings) -> Iterator[tuple[str, str]]:
    run = found.run
    topology = attribute(found, "topology")
    yield "environment", found.environment
    yield "ranks", run.sizes
    yield "exchange", " over ".join(filter(None, (verdicts.exchange(found), topology))) or UNKNOWN
    yield "started", begun(attribute(found, "started"))
    yield "time", lasting(found.last_s)
    if len(found.speed):
        yield "agent steps", f"{found.cost['frames'] / frames_per_step(run) + unseen(run):,.0f}"
        yield "agent steps per second", legible(speed(found.speed))
    for name, measure in (("node hours", "node_hours"), ("joules per million frames", "joules_per_million_frames")):
        if found.cost[measure] > 0:
            yield name, rounded(found.cost[measure])
    if len(found.curve):
        last = found.curve.iloc[-1]
        caveat = " (provisional)" * bool(last["provisional"])
        yield "episodes", f"{last['episodes']:,}"
        yield (
            f"mean return, last {count_of(last['episodes_in_window'], 'episode')}",
            rounded(last["mean_return"]) + caveat,
        )
        if found.curve["decisive"].any():
            yield "best mean return", rounded(trusted(found.curve)["mean_return"].max())
    if found.threshold is not None:
        yield "reward threshold", f"{found.threshold:,g}"
    yield from _user_measures(found)
    if len(found.consensus):
        yield "final consensus distance", f"{verdicts.late(found.consensus)['relative_distance'].max():.2%} of the norm"
    if np.isfinite(found.median_age_s):
        yield "age of mixed messages, median", f"{rounded(1e3 * found.median_age_s)} ms"


def _user_measures(found: Findings) -> Iterator[tuple[str, str]]:
    for (table, name), data in found.metrics.items():
        last = rounded(data["value"].iat[-1])
        if table == "evaluations":
            yield "actions in evaluations", found.evaluated_actions
            yield "evaluation return, last", last
            yield "evaluation return, best", rounded(data["value"].max())
        elif table == "episode_info":
            yield (
                f"{name}, last training episodes",
                last + coverage(*map(int, data[["given", "episodes_in_window"]].iloc[-1])),
            )
        elif table != "scalars":
            yield f"{name}, last evaluation", last
    if restarts := (found.events["kind"] == RESTART).sum():
        yield "simulator restarts", f"{restarts:,}"


def signals(all_found: Sequence[Findings]) -> dict[str, dict[str, str]]:
    """By table, the columns that are drawn, with their meaning by the files."""
    drawn: dict[str, dict[str, str]] = {table: {} for table in SIGNALS}
    for found in all_found:
        for table, columns in found.signals.items():
            meanings = found.run.attributes(table)["meaning"]
            drawn[table] |= {column: meanings.get(column, column) for column in columns}
    return drawn


def happened(found: Findings, unit_s: float) -> list[tuple[str, str, str, str]]:
    """The first events and the warnings in words, those of `eval` last: when, who, kind and what."""
    lines = list(told(found.events))
    warnings = [line for line in lines if line[3] == "warning"][:MOST_WARNINGS]
    others = foremost(line for line in lines if line[3] != "warning")
    rows = []
    for begin_s, end_s, who, kind, what in sorted([*others, *warnings], key=lambda line: line[0]):
        until = f" to {end_s / unit_s:,.1f}" if end_s > begin_s else ""
        rows.append((f"{begin_s / unit_s:,.1f}{until}", who, kind, what))
    return rows + [(UNKNOWN, "eval", "warning", text) for text in baselines.warnings(found)]


def begun(started: str) -> str:
    """An ISO date and time as people write it."""
    try:
        return f"{datetime.fromisoformat(started):%Y-%m-%d %H:%M %Z}"
    except ValueError:
        return started or UNKNOWN


def attribute(found: Findings, name: str) -> str:
    """A text that the first file has, or nothing."""
    return str(found.about.get(name, ""))


def differing(all_found: Sequence[Findings]) -> list[tuple[str, list[Any]]]:
    """Settings in which the runs are not alike."""
    settings = [
        {name: value for part in found.settings.values() for name, value in part.items()} for found in all_found
    ]
    # Of folders each run has its own.
    names = dict.fromkeys(name for one in settings for name in one if name not in ("out", "resume"))
    rows = [(name, [one.get(name, UNKNOWN) for one in settings]) for name in names]
    return [(name, values) for name, values in rows if any(value != values[0] for value in values)]
