"""The reader of task files. It checks each value by itself, and `wiring` checks the names against the plant. Local."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gala_mpi.errors import ConfigError
from gala_mpi.formats import check_format
from gala_mpi.plants import series, task_conditions
from gala_mpi.plants.formula import Formula, parse_formula
from gala_mpi.plants.plant import PLANTS, TIME, PlantModel, Timing, Value, plant_kind
from gala_mpi.plants.tables import ROUNDING, Table, as_number, as_range, as_seconds, is_whole, nearest, wrong
from gala_mpi.settings.conditions import Condition
from gala_mpi.settings.files import parse_toml
from gala_mpi.text_files import excerpt, read_text

TASK_FORMAT = 1
LARGEST_BYTES = 2**20
MOST_STEPS = {"duration": 10**9, "warm_up": 10**9, "solver_step": 10**6}
TIMES = ("period", "duration", "warm_up", "solver_step")
SINGLE_KEYS = ("format", *TIMES, "observe", "reward", "failure_reward", "fail_when", "end_when")
NAMED_SECTIONS = ("actions", "parameters", "random", "set_points", "max_rates")

Range = tuple[float, float]


@dataclass(frozen=True)
class TaskFile:
    """What a task file says. The manual's reference explains the keys. A fixed set point is a range of no width."""

    path: Path
    text: str
    model: PlantModel
    timing: Timing
    observe: tuple[Formula, ...]
    reward: Formula
    failure_reward: float | None
    fail_when: Formula | None
    end_when: Formula | None
    actions: dict[str, Range]
    parameters: dict[str, Value]
    random: dict[str, Range]
    set_points: dict[str, Range]
    series: series.Series | None
    conditions: list[Condition]
    max_rates: dict[str, float]

    @property
    def formulas(self) -> list[tuple[str, Formula]]:
        """Each formula, with its key."""
        others = [("reward", self.reward), ("fail_when", self.fail_when), ("end_when", self.end_when)]
        return [("observe", formula) for formula in self.observe] + [(key, one) for key, one in others if one]


@contextlib.contextmanager
def about_task(path: Path) -> Iterator[None]:
    """Turn what is wrong with a task into a ConfigError that names its file."""
    try:
        yield
    except (OSError, ValueError) as error:
        reason = str(error)
        if isinstance(error, OSError) and error.strerror:
            reason = error.strerror if error.filename in (None, str(path.resolve())) else reason
        printable = reason.encode(errors="backslashreplace").decode()
        raise ConfigError.because("env", f"{path}: {' '.join(printable.split())}") from error


def read_task_file(path: Path, condition: Condition | None = None) -> TaskFile:
    """Read a task file, as it is or in a condition, and the description of its plant. Raises OSError and ValueError."""
    text = read_text(path, LARGEST_BYTES)
    top = _top_table(text, path.absolute().parent)
    conditions = task_conditions.declared_conditions(top)
    if condition is not None:
        top = Table("", task_conditions.changed_values(top, condition), _top_keys(), top.folder)
    timing = _timing(top)
    actions = {name: as_range(f"[actions] {name}", value) for name, value in top.named("actions").items()}
    if not actions:
        raise ValueError("it has no actions; add a section [actions] with a line such as valve = [0, 1]")
    file = TaskFile(
        path=path,
        text=text,
        timing=timing,
        observe=_observed(top),
        reward=_formula("reward", top.required("reward", '"-abs(level - 1)"')),
        failure_reward=top.number("failure_reward"),
        fail_when=_formula("fail_when", top.values["fail_when"]) if "fail_when" in top else None,
        end_when=_formula("end_when", top.values["end_when"]) if "end_when" in top else None,
        actions=actions,
        parameters={name: _parameter(name, value) for name, value in top.named("parameters").items()},
        random={name: as_range(f"[random] {name}", value) for name, value in top.named("random").items()},
        set_points={name: _set_point(name, value) for name, value in top.named("set_points").items()},
        model=_model(top, timing),
        series=None,
        conditions=conditions,
        max_rates={name: _max_rate(name, value, actions) for name, value in top.named("max_rates").items()},
    )
    file = _with_means(file)
    if "series" not in top:
        return file
    wanted = {name for name, variable in file.model.variables.items() if variable.role == "input"}
    wanted |= {reference.name for _, formula in file.formulas for reference in formula.references}
    return replace(file, series=series.Series(_section(top, "series", series.KEYS), wanted - {TIME}))


def _with_means(file: TaskFile) -> TaskFile:
    """Let the formulas that judge a period read its means. A policy observes its end, as it does once exported."""
    means = file.model.means
    return replace(
        file,
        reward=file.reward.renamed(means),
        fail_when=file.fail_when and file.fail_when.renamed(means),
        end_when=file.end_when and file.end_when.renamed(means),
    )


def _parse(text: str) -> dict[str, Any]:
    try:
        return parse_toml(text, 'write each key once, with a value such as 0.5, "text" or [0, 1]')
    except ValueError as error:
        for name in (*PLANTS, "series"):
            if re.search(rf"(?m)^{name} *=", text) and re.search(rf"(?m)^\[{name}\]", text):
                raise ValueError(f"{name} is both a key and a section; move its path into [{name}]") from error
        raise


def _top_table(text: str, folder: Path) -> Table:
    tables = _parse(text)
    # A later format may have keys that are unknown here.
    check_format(tables.get("format", TASK_FORMAT), TASK_FORMAT)
    if {"learner", "environment", "run", "extends"} & tables.keys():
        raise ValueError("it has a preset's sections; give settings of training to --preset, in a file of their own")
    for title, section in tables.items():
        for key in section.keys() & set(SINGLE_KEYS) if isinstance(section, dict) else ():
            # A plant may have a parameter named period or duration.
            if title not in NAMED_SECTIONS[1:] or (key not in TIMES and key not in tables):
                raise ValueError(f"{key} stands below [{excerpt(title)}]; move it above the first [section]")
    return Table("", tables, _top_keys(), folder)


def _top_keys() -> tuple[str, ...]:
    return *SINGLE_KEYS, *NAMED_SECTIONS, "series", *PLANTS, *task_conditions.SECTIONS


def _section(top: Table, title: str, keys: tuple[str, ...]) -> Table:
    """A section, for which the value of its first key may stand."""
    values = top.values[title]
    return Table(title, {keys[0]: values} if isinstance(values, str) else values, keys, top.folder)


def _model(top: Table, timing: Timing) -> PlantModel:
    kind, section = _plant_section(top)
    return kind(section, timing)


def _plant_section(top: Table) -> tuple[type[PlantModel], Table]:
    named = [name for name in PLANTS if name in top]
    if len(named) != 1:
        lines = " or ".join(f'{name} = "PATH"' for name in PLANTS)
        raise ValueError(f"it must name one plant, by a line {lines}; gala-mpi inspect PATH writes a draft")
    kind = plant_kind(named[0])
    return kind, _section(top, named[0], kind.keys)


def _timing(top: Table) -> Timing:
    top.required("period", "60")
    top.required("duration", "3600")
    seconds = {key: as_seconds(key, top.values[key]) for key in TIMES if key in top}
    for key, value in seconds.items():
        if value < 0 or (value == 0 and key != "warm_up"):
            raise wrong(key, top.values[key], "a time above 0")
    period_s = seconds["period"]
    counts = {
        "duration": seconds["duration"] / period_s,
        "warm_up": seconds.get("warm_up", 0.0) / period_s,
        "solver_step": period_s / seconds.get("solver_step", period_s),
    }
    for key, count in counts.items():
        if count > MOST_STEPS[key]:
            raise ValueError(f"{key} and period make more than {MOST_STEPS[key]:,} steps; check their units")
    for key in ("duration", "warm_up"):
        if not is_whole(counts[key]):
            example = math.ceil(counts[key]) * period_s
            raise wrong(key, top.values[key], f"a multiple of the period, such as {example:.12g}")
    substeps = math.ceil(counts["solver_step"] * (1 - ROUNDING))
    return Timing(period_s, round(counts["duration"]), round(counts["warm_up"]), max(substeps, 1))


def _formula(key: str, text: object) -> Formula:
    if not isinstance(text, str):
        raise wrong(key, text, 'a name or a formula in quotes, such as "level - 1"')
    try:
        return parse_formula(text)
    except ValueError as error:
        raise ValueError(f"{key} {excerpt(text)!r}: {error}") from error


def _observed(top: Table) -> tuple[Formula, ...]:
    given = top.required("observe", '["level", "flow"]')
    formulas = tuple(_formula("observe", text) for text in (given if isinstance(given, list) else [given]))
    if not formulas:
        raise wrong("observe", given, 'a list of signals, such as ["level", "flow"]')
    seen = set()
    for formula in formulas:
        if formula.text in seen:
            raise ValueError(f"observe has {excerpt(formula.text)!r} twice; keep one")
        seen.add(formula.text)
    return formulas


def _parameter(name: str, value: Any) -> Value:
    if isinstance(value, list):
        raise ValueError(
            f'[parameters] {name} is a list; a range belongs in [random], and an element is set as "{name}[1]" = 0'
        )
    if isinstance(value, str):
        return value
    return float(value) if isinstance(value, bool) else as_number(f"[parameters] {name}", value)


def _max_rate(name: str, value: Any, actions: dict[str, Range]) -> float:
    label = f"[max_rates] {excerpt(name)}"
    if name not in actions:
        raise ValueError(f"{label} is not in [actions]; {nearest(name, actions)}")
    if (rate := as_number(label, value)) <= 0:
        raise wrong(label, value, "a change per second above 0")
    return rate


def _set_point(name: str, value: Any) -> Range:
    if isinstance(value, list):
        return as_range(f"[set_points] {name}", value)
    number = as_number(f"[set_points] {name}", value)
    return number, number
