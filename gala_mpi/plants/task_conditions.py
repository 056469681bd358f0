"""The operating conditions of a task file: sections whose keys go over the file's own. Errors are ValueError. Local."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any

from gala_mpi.plants.plant import PLANTS, plant_kind
from gala_mpi.plants.sections import as_table, flatten_names, nearest, wrong
from gala_mpi.settings import spellings
from gala_mpi.settings.conditions import NAME, Condition
from gala_mpi.text_files import excerpt

# Whether those in each section are unseen.
CONDITION_SECTIONS = {"conditions": False, "unseen_conditions": True}
# Beside the plant. The policy's inputs, outputs and aim are the same in all conditions.
CHANGEABLE = ("duration", "warm_up", "solver_step", "parameters", "random", "set_points", "series")
# A name is in only one of these.
EXCLUSIVE = {"parameters": "random", "random": "parameters"}
NAMED = (*EXCLUSIVE, "set_points")
HELD_OUT = "evaluation_"


def declared_conditions(top: Mapping[str, Any]) -> list[Condition]:
    """The conditions that the file names."""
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
    """The file's values in a condition: with the changes of its section, if any, and then with its own."""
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
    """Each value that is no table, with the keys that lead to it."""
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
    # An evaluation would otherwise play the file's own snapshots or series, and not the condition's.
    section.pop(HELD_OUT + path[0], None)
    for key in path[:-1]:
        section = section.setdefault(key, {})
        if not isinstance(section, dict):
            raise ValueError(f"{excerpt(key)} is no section; replace it whole")
    section[path[-1]] = value
