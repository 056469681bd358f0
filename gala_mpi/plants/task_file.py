"""The reader of task files. It checks each value by itself, and `Task` checks the names against the plant.

An operating condition is a section whose keys go over the file's own. Errors are ValueError.
"""

from __future__ import annotations

import contextlib
import copy
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from gala_mpi.errors import ConfigError
from gala_mpi.formats import check_format
from gala_mpi.plants.formula import Formula, parse_formula
from gala_mpi.plants.plant import PLANTS, TIME, PlantModel, Timing, Value, plant_kind
from gala_mpi.plants.sections import (
    ROUNDING,
    Number,
    PositiveSeconds,
    Range,
    Seconds,
    Section,
    as_number,
    as_range,
    as_table,
    by_name,
    flatten_names,
    is_whole,
    nearest,
    one_or_several,
    read_section,
    respell_keys,
    wrong,
)
from gala_mpi.plants.series import Series, SeriesSection
from gala_mpi.settings import spellings
from gala_mpi.settings.env_kwargs import NAME, Condition
from gala_mpi.text_files import excerpt, read_text
from gala_mpi.validation import parse_toml

# Whether those in each section are unseen.
CONDITION_SECTIONS = {"conditions": False, "unseen_conditions": True}
# Beside the plant. The policy's inputs, outputs and aim are the same in all conditions.
CHANGEABLE = ("duration", "warm_up", "solver_step", "parameters", "random", "set_points", "series")
# A name is in only one of these.
EXCLUSIVE = {"parameters": "random", "random": "parameters"}
NAMED = (*EXCLUSIVE, "set_points")
HELD_OUT = "evaluation_"


def declared_conditions(top: Mapping[str, Any]) -> list[Condition]:
    """Return the conditions that the file names."""
    conditions: dict[str, Condition] = {}
    for title, unseen in CONDITION_SECTIONS.items():
        for name, changes in as_table(title, top.get(title, {})).items():
            if not NAME.fullmatch(name) or not isinstance(changes, dict):
                raise wrong(f"[{title}] {excerpt(name)}", changes, f"a section named by a word, as [{title}.winter]")
            if name in conditions:
                raise ValueError(f"the condition {name} is both for training and unseen; rename one")
            conditions[name] = Condition(name, unseen=unseen)
    return list(conditions.values())


def changed_values(top: Mapping[str, Any], condition: Condition) -> dict[str, Any]:
    """Return the file's values in a condition: with the changes of its section, if any, and then with its own."""
    values = copy.deepcopy(dict(top))
    values |= {title: flatten_names(title, top.get(title, {})) for title in NAMED}
    changes = [one for title in CONDITION_SECTIONS for one in _leaves(top.get(title, {}).get(condition.name, {}))]
    for path, value in _leaves(condition.values):
        path = ".".join(path).split(".")
        # A run stores its options, and no stored file may choose code to run.
        if _plain(path[0]) in PLANTS and not _plain(path[-1]).endswith("snapshots"):
            raise ValueError(f"an option cannot change the plant; set {excerpt('.'.join(path))} in the task file")
        changes.append((path, value))
    # What is held out comes last, since a change of its counterpart drops it.
    for path, value in sorted(changes, key=lambda change: _plain(change[0][-1]).startswith(HELD_OUT)):
        _change(values, path, value)
    return values


def _leaves(table: Mapping[str, Any]) -> Iterator[tuple[list[str], Any]]:
    """Yield each value that is no table, with the keys that lead to it."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from (([key, *path], leaf) for path, leaf in _leaves(value))
        else:
            yield [key], value


def _plain(key: str) -> str:
    return key.lower().replace("-", "_")


def _change(values: dict[str, Any], path: list[str], value: Any) -> None:
    allowed = (*CHANGEABLE, *PLANTS)
    title = spellings.choice(path[0], allowed)
    rest = path[1:]
    if title not in allowed:
        refusal = f"a condition cannot change {excerpt(title)}, only {', '.join(allowed)}"
        raise ValueError(f"{refusal}; for a parameter, write parameters.NAME or random.NAME")
    if title in NAMED:
        if not rest:
            raise ValueError(f"{title} needs a name, as in {title}.mass")
        name = ".".join(rest)
        # No formula could read a set point that only a condition has.
        if title == "set_points" and name not in values[title]:
            raise ValueError(f"[set_points] has no {excerpt(name)}; {nearest(name, values[title])}")
        values[title][name] = value
        if title in EXCLUSIVE:
            values[EXCLUSIVE[title]].pop(name, None)
    elif title == "series" or title in PLANTS:
        # A path stands for the section's first key.
        first = "file" if title == "series" else plant_kind(title).section.key_names()[0]
        section = values.get(title, {})
        section = section if isinstance(section, dict) else {first: section}
        values[title] = {_plain(key): one for key, one in section.items()}
        _change_section(values[title], rest or [first], value)
    elif rest:
        raise ValueError(f"{title} is no section")
    else:
        values[title] = value


def _change_section(section: dict[str, Any], path: list[str], value: Any) -> None:
    path = [_plain(path[0]), *path[1:]]
    # An evaluation would otherwise use the file's own snapshots or series, and not the condition's.
    section.pop(HELD_OUT + path[0], None)
    for key in path[:-1]:
        section = section.setdefault(key, {})
        if not isinstance(section, dict):
            raise ValueError(f"{excerpt(key)} is no section; replace it whole")
    section[path[-1]] = value


TASK_FORMAT = 1
LARGEST_BYTES = 2**20
MOST_STEPS = {"duration": 10**9, "warm_up": 10**9, "solver_step": 10**6}
TIMES = ("period", "duration", "warm_up", "solver_step")
SINGLE_KEYS = ("format", *TIMES, "observe", "reward", "failure_reward", "fail_when", "end_when")
NAMED_SECTIONS = ("actions", "parameters", "random", "set_points", "max_rates")


def _as_formula(label: str, value: object) -> str:
    if not isinstance(value, str):
        raise wrong(label, value, 'a name or a formula in quotes, such as "level - 1"')
    return value


def _as_parameter(label: str, value: object) -> Value:
    if isinstance(value, list):
        name = label.removeprefix("[parameters] ")
        raise ValueError(f'{label} is a list; a range belongs in [random], and an element is set as "{name}[1]" = 0')
    if isinstance(value, str):
        return value
    return float(value) if isinstance(value, bool) else as_number(label, value)


def _as_set_point(label: str, value: object) -> Range:
    if isinstance(value, list):
        return as_range(label, value)
    number = as_number(label, value)
    return number, number


def _as_rate(label: str, value: object) -> float:
    if (rate := as_number(label, value)) <= 0:
        raise wrong(label, value, "a change per second above 0")
    return rate


class TopSection(Section, frozen=True):
    """The keys of a task file, but for those of its plant, its series and its conditions."""

    period: Annotated[PositiveSeconds, "60"]
    duration: Annotated[PositiveSeconds, "3600"]
    observe: Annotated[list[str], one_or_several(_as_formula), '["level", "flow"]']
    reward: Annotated[str, _as_formula, '"-abs(level - 1)"']
    format: int = TASK_FORMAT
    warm_up: Annotated[Seconds, msgspec.Meta(ge=0)] = 0.0
    solver_step: PositiveSeconds | None = None
    failure_reward: Number | None = None
    fail_when: Annotated[str, _as_formula] | None = None
    end_when: Annotated[str, _as_formula] | None = None
    actions: Annotated[dict[str, Range], by_name(as_range)] = msgspec.field(default_factory=dict)
    parameters: Annotated[dict[str, Value], by_name(_as_parameter)] = msgspec.field(default_factory=dict)
    random: Annotated[dict[str, Range], by_name(as_range)] = msgspec.field(default_factory=dict)
    set_points: Annotated[dict[str, Range], by_name(_as_set_point)] = msgspec.field(default_factory=dict)
    max_rates: Annotated[dict[str, float], by_name(_as_rate)] = msgspec.field(default_factory=dict)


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
    series: Series | None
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
    folder = path.absolute().parent
    values = _parse(text)
    conditions = declared_conditions(values)
    if condition is not None:
        values = changed_values(values, condition)
    top = read_section(TopSection, "", {key: values[key] for key in TopSection.key_names() if key in values})
    timing = _timing(top)
    _check_actions(top)
    file = TaskFile(
        path=path,
        text=text,
        timing=timing,
        observe=_observed(top),
        reward=_formula("reward", top.reward),
        failure_reward=top.failure_reward,
        fail_when=None if top.fail_when is None else _formula("fail_when", top.fail_when),
        end_when=None if top.end_when is None else _formula("end_when", top.end_when),
        actions=top.actions,
        parameters=top.parameters,
        random=top.random,
        set_points=top.set_points,
        model=_read_model(values, folder, timing),
        series=None,
        conditions=conditions,
        max_rates=top.max_rates,
    )
    file = _with_means(file)
    if "series" not in values:
        return file
    wanted = {name for name, variable in file.model.variables.items() if variable.role == "input"}
    wanted |= {reference.name for _, formula in file.formulas for reference in formula.references}
    section = read_section(SeriesSection, "series", values["series"], folder)
    return replace(file, series=Series(section, wanted - {TIME}))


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
    """Parse the file, refuse keys that stand in the wrong place, and respell those of the top level."""
    try:
        tables = parse_toml(text, 'write each key once, with a value such as 0.5, "text" or [0, 1]')
    except ValueError as error:
        for name in (*PLANTS, "series"):
            if re.search(rf"(?m)^{name} *=", text) and re.search(rf"(?m)^\[{name}\]", text):
                raise ValueError(f"{name} is both a key and a section; move its path into [{name}]") from error
        raise
    # A later format may have keys that are unknown here.
    check_format(tables.get("format", TASK_FORMAT), TASK_FORMAT)
    if {"learner", "environment", "run", "extends"} & tables.keys():
        raise ValueError("it has a preset's sections; give settings of training to --preset, in a file of their own")
    for title, section in tables.items():
        for key in section.keys() & set(SINGLE_KEYS) if isinstance(section, dict) else ():
            # A plant may have a parameter named period or duration.
            if title not in NAMED_SECTIONS[1:] or (key not in TIMES and key not in tables):
                raise ValueError(f"{key} stands below [{excerpt(title)}]; move it above the first [section]")
    return respell_keys("", tables, [*TopSection.key_names(), "series", *PLANTS, *CONDITION_SECTIONS])


def _read_model(values: dict[str, Any], folder: Path, timing: Timing) -> PlantModel:
    names = [name for name in PLANTS if name in values]
    if len(names) != 1:
        lines = " or ".join(f'{name} = "PATH"' for name in PLANTS)
        raise ValueError(f"it must name one plant, by a line {lines}; gala-mpi inspect PATH writes a draft")
    kind = plant_kind(names[0])
    return kind(read_section(kind.section, names[0], values[names[0]], folder), timing)


def _timing(top: TopSection) -> Timing:
    counts = {
        "duration": top.duration / top.period,
        "warm_up": top.warm_up / top.period,
        "solver_step": top.period / (top.solver_step or top.period),
    }
    for key, count in counts.items():
        if count > MOST_STEPS[key]:
            raise ValueError(f"{key} and period make more than {MOST_STEPS[key]:,} steps; check their units")
    for key in ("duration", "warm_up"):
        if not is_whole(counts[key]):
            example = math.ceil(counts[key]) * top.period
            raise wrong(key, getattr(top, key), f"a multiple of the period, such as {example:.12g}")
    substeps = math.ceil(counts["solver_step"] * (1 - ROUNDING))
    return Timing(top.period, round(counts["duration"]), round(counts["warm_up"]), max(substeps, 1))


def _check_actions(top: TopSection) -> None:
    if not top.actions:
        raise ValueError("it has no actions; add a section [actions] with a line such as valve = [0, 1]")
    for name in top.max_rates:
        if name not in top.actions:
            raise ValueError(f"[max_rates] {excerpt(name)} is not in [actions]; {nearest(name, top.actions)}")


def _formula(key: str, text: str) -> Formula:
    try:
        return parse_formula(text)
    except ValueError as error:
        raise ValueError(f"{key} {excerpt(text)!r}: {error}") from error


def _observed(top: TopSection) -> tuple[Formula, ...]:
    if not top.observe:
        raise wrong("observe", top.observe, 'a list of signals, such as ["level", "flow"]')
    formulas: dict[str, Formula] = {}
    for text in top.observe:
        formula = _formula("observe", text)
        if formula.text in formulas:
            raise ValueError(f"observe has {excerpt(formula.text)!r} twice; keep one")
        formulas[formula.text] = formula
    return tuple(formulas.values())
