"""The commented task file that `gala-mpi inspect` writes for an FMU. It runs none of the FMU's code. Local."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from gala_mpi.plants.drafts import as_key, joined, quoted
from gala_mpi.plants.fmu.archive import CO_SIMULATION, MODEL_EXCHANGE, OUTPUT_ALIAS, Archive
from gala_mpi.plants.formula import as_written
from gala_mpi.plants.plant import Variable
from gala_mpi.plants.task_file import TASK_FORMAT
from gala_mpi.text_files import excerpt

MOST_LISTED = 200
PERIODS = 100
# Tools write huge limits where they mean none.
LARGEST_BOUND = 1e15


def draft_task(archive: Archive) -> str:
    """The draft. What the FMU cannot tell, such as the reward and missing bounds, is left in comments."""
    sections = (_head(archive), _observations(archive), _reward(archive), _actions(archive), _parameters(archive))
    return joined(*sections, _optional(archive))


def _head(archive: Archive) -> Iterator[str]:
    description = archive.description
    tool = f", from {description.generationTool}" if description.generationTool else ""
    yield f"# {description.modelName}: FMI {description.fmiVersion}, {' and '.join(archive.interfaces)}{tool}"
    try:
        archive.check_platform(next(iter(archive.interfaces)))
    except ValueError as error:
        yield f"# Note: {error}"
    yield "# Fill in the lines marked TODO. Paths start at this file's folder."
    yield f"format = {TASK_FORMAT}"
    length_s = (archive.experiment("stopTime") or 0.0) - (archive.experiment("startTime") or 0.0)
    period_s = length_s / PERIODS if length_s > 0 else 1.0
    step_s = archive.fixed_step_s() or archive.internal_step_s()
    if step_s:
        period_s = max(round(period_s / step_s), 1) * step_s
        yield f"# The FMU takes steps of {step_s:.12g} s, so the period must be a multiple of that."
    yield f"period = {period_s:.12g}  # TODO: seconds from one action to the next"
    yield f"duration = {PERIODS * period_s:.12g}  # TODO: seconds of an episode"


def _distinct(archive: Archive) -> list[tuple[str, Variable]]:
    """List the variables, each under its first name alone."""
    return [(name, variable) for name, variable in archive.variables.items() if not variable.alias_of]


def _observed(archive: Archive) -> list[str]:
    """The outputs. An FMU without any shows its states, or else its other variables."""
    offered = [name for name, one in _distinct(archive) if one.type != "text" and not one.is_copy]
    numbers = {name: archive.declarations[name] for name in offered}
    states = {one.derivative.name for one in numbers.values() if one.derivative}
    return (
        [name for name, one in numbers.items() if one.causality == "output"]
        or [name for name, one in numbers.items() if one.name in states]
        or [name for name, one in numbers.items() if one.causality == "local"]
    )


def _observations(archive: Archive) -> Iterator[str]:
    yield f"# What the policy sees. Any of the FMU's {len(archive.variables):,} variables may stand here, or a formula."
    yield "observe = ["
    names = _observed(archive)
    for name in names[:MOST_LISTED]:
        yield f"    {quoted(as_written(name))},{_comment(archive, name)}"
    yield from _rest(names)
    yield "]"


def _reward(archive: Archive) -> Iterator[str]:
    signal = as_written(next(iter(_observed(archive)), "signal"))
    yield f"# reward = {quoted(f'-abs({signal} - 1)')}  # TODO: a formula, evaluated at the end of each period"


def _actions(archive: Archive) -> Iterator[str]:
    yield "[actions]  # TODO: [low, high] for each input that the policy sets"
    names = [name for name, one in _distinct(archive) if one.role == "input" and one.type != "text"]
    if not names:
        yield "# This FMU has no inputs. Declare some in the model, and export it again."
    for name in names[:MOST_LISTED]:
        variable = archive.variables[name]
        declared = archive.declarations[name]
        limited = variable.type == "real" or declared.type == "Boolean" or (declared.min and declared.max)
        known = [bool(limited) and abs(bound) < LARGEST_BOUND for bound in (variable.low, variable.high)]
        low = f"{variable.low:.15g}" if known[0] else "LOW"
        high = f"{variable.high:.15g}" if known[1] else "HIGH"
        line = f"{as_key(name)} = [{low}, {high}]{_comment(archive, name)}"
        yield line if all(known) else f"# {line}"
    yield from _rest(names)


def _parameters(archive: Archive) -> Iterator[str]:
    yield "[parameters]  # in place of the FMU's own values; a range under [random] is drawn for each episode"
    names = [name for name, variable in _distinct(archive) if variable.role == "parameter"]
    # Those of the top level come first: a large model has thousands within its components.
    for name in sorted(names, key=lambda name: name.count("."))[:MOST_LISTED]:
        variable = archive.variables[name]
        text = archive.declarations[name].start or ""
        value = quoted(excerpt(text)) if variable.type == "text" else f"{variable.start:.15g}"
        yield f"# {as_key(name)} = {value}{_comment(archive, name)}"
    yield from _rest(names)


def _optional(archive: Archive) -> Iterator[str]:
    yield "# [series]  # a column that is named like an input drives it"
    yield '# file = "series.csv"'
    yield '# start = "random"'
    yield ""
    yield "[fmu]"
    yield f"file = {quoted(str(archive.path))}"
    if (step_s := archive.preferred_step_s()) and not archive.fixed_step_s():
        yield f"# fixed_step = {step_s:.12g}  # the FMU's preferred step, in place of the one that a trial finds"
    if {CO_SIMULATION, MODEL_EXCHANGE} <= archive.interfaces.keys():
        yield f'# interface = "{MODEL_EXCHANGE}"  # integrates with error control, in place of the FMU\'s own solver'


def _rest(names: Sequence[str]) -> Iterator[str]:
    if len(names) > MOST_LISTED:
        yield f"# ... and {len(names) - MOST_LISTED:,} more"


def _comment(archive: Archive, name: str) -> str:
    unit = archive.variables[name].unit
    description = archive.declarations[name].description or ""
    if archive.variables[name].is_copy:
        description = f"the start value of {name.removeprefix(OUTPUT_ALIAS)}"
    words = f"{f'[{unit}]' if unit else ''} {excerpt(description)}".split()
    return f"  # {' '.join(words)}" if words else ""
