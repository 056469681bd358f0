"""The tables of a task file, whose values are checked as they are taken. Errors are ValueError. Local."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from gala_mpi.settings import spellings
from gala_mpi.text_files import excerpt

SECONDS = {"ms": 1e-3, "s": 1.0, "sec": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
LISTED_NAMES = 12
# A period of 0.333333 s divides a second.
ROUNDING = 1e-5
NUMBER = r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"


def nearest(name: str, known: Collection[str]) -> str:
    """The end of a message about an unknown name: the nearest of the `known` ones, or the first few."""
    folded = excerpt(name).lower()
    as_part = re.compile(rf"(?:^|[._]){re.escape(folded)}(?:$|[._\[])")
    by_folded = {other.lower(): other for other in known}
    similar = sorted(filter(as_part.search, by_folded), key=len)[:3] or difflib.get_close_matches(folded, by_folded, 3)
    close = [by_folded[other] for other in similar]
    if close:
        return f"did you mean {' or '.join(close)}?"
    if not known:
        return "there are none"
    names = list(known)
    rest = f" and {len(names) - LISTED_NAMES:,} more" if len(names) > LISTED_NAMES else ""
    return f"choose from {', '.join(names[:LISTED_NAMES])}{rest}"


def wrong(label: str, value: object, expected: str) -> ValueError:
    """The error of a value that is not of the expected kind."""
    return ValueError(f"{label} must be {expected}, not {excerpt(repr(value))}")


def as_number(label: str, value: object) -> float:
    """A finite number, which may stand in quotes."""
    if isinstance(value, str) and re.fullmatch(NUMBER, value.strip()):
        value = float(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise wrong(label, value, "a finite number")
    return float(value)


def as_seconds(label: str, value: object) -> float:
    """A time, given as a number of seconds or with a unit, as in "15 min"."""
    if not isinstance(value, str):
        return as_number(label, value)
    found = re.fullmatch(rf"({NUMBER})\s*({'|'.join(SECONDS)})?", value.strip())
    if found is None:
        raise wrong(label, value, 'a number of seconds, or a time such as "15 min" (in ms, s, min, h or d)')
    return as_number(label, float(found[1]) * SECONDS[found[2] or "s"])


def as_range(label: str, value: object) -> tuple[float, float]:
    """A pair [low, high]."""
    if not isinstance(value, list) or len(value) != 2:
        raise wrong(label, value, "a range such as [0, 1.5]")
    low, high = (as_number(f"each bound of {label}", bound) for bound in value)
    if not 0 < high - low < math.inf:
        raise wrong(label, value, "a range [low, high] with low below high")
    return low, high


def as_vector(label: str, value: object) -> tuple[float, ...]:
    """A point or a direction [x, y, z]."""
    if not isinstance(value, list) or len(value) != 3:
        raise wrong(label, value, "three numbers, such as [0, 0.5, 1]")
    return tuple(as_number(f"each number of {label}", one) for one in value)


def is_whole(count: float) -> bool:
    """Whether a ratio of two times is a whole number, up to their rounding."""
    return math.isfinite(count) and math.isclose(count, round(count), rel_tol=ROUNDING)


class Table:
    """A TOML table with fixed `keys`, which may be spelled in any case and with hyphens.

    `title` is its name in the file, empty for the top level. Paths in it are relative to `folder`.
    """

    def __init__(self, title: str, values: object, keys: Collection[str], folder: Path) -> None:
        if not isinstance(values, dict):
            raise wrong(title, values, f"a section [{title}]")
        self.title = title
        self.folder = folder
        self.values: dict[str, Any] = {}
        for written, value in values.items():
            key = spellings.choice(written, keys)
            if key not in keys:
                raise ValueError(f"{self.label(excerpt(written))} is not a known key; {nearest(written, keys)}")
            if key in self.values:
                raise ValueError(f"{self.label(key)} is given twice; keep one")
            self.values[key] = value

    def __contains__(self, key: str) -> bool:
        return key in self.values

    def label(self, key: str) -> str:
        """A key as messages name it."""
        return f"[{self.title}] {key}" if self.title else key

    def required(self, key: str, example: str) -> Any:
        """The value of a key that must be there."""
        if key not in self:
            place = "" if self.title else " above the first [section]"
            raise ValueError(f"{self.label(key)} is missing; add a line such as {key} = {example}{place}")
        return self.values[key]

    def number(self, key: str) -> float | None:
        """A finite number, or None if the key is absent."""
        return as_number(self.label(key), self.values[key]) if key in self else None

    def text(self, key: str, example: str) -> str:
        """A text that must be there."""
        text = self.required(key, example)
        if not isinstance(text, str) or not text.strip() or not text.isprintable():
            raise wrong(self.label(key), text, f"a text in quotes, such as {example}")
        return text.strip()

    def vector(self, key: str, example: str) -> tuple[float, ...]:
        """Three numbers that must be there."""
        return as_vector(self.label(key), self.required(key, example))

    def choice(self, key: str, choices: Collection[str]) -> str | None:
        """One of the `choices`, or None if the key is absent."""
        if key not in self:
            return None
        chosen = spellings.choice(str(self.values[key]).replace(" ", "-"), choices)
        if chosen not in choices:
            raise wrong(self.label(key), self.values[key], " or ".join(f'"{choice}"' for choice in choices))
        return chosen

    def path(self, key: str, example: str) -> Path:
        """The absolute path of a file or folder that exists. It may have Windows' backslashes."""
        text = self.required(key, example)
        if not isinstance(text, str) or not text or not text.isprintable():
            raise wrong(self.label(key), text, f"a path with forward slashes, such as {example}")
        try:
            paths = [self.folder / Path(spelled).expanduser() for spelled in (text, text.replace("\\", "/"))]
            found = [path for path in paths if path.exists()]
        except (OSError, RuntimeError) as error:
            raise ValueError(f"{self.label(key)}: cannot reach {excerpt(text)} ({error})") from error
        if not found:
            raise ValueError(f"{self.label(key)}: {paths[1]} does not exist; paths start at the task file's folder")
        return found[0]

    def section(self, key: str) -> dict[str, Any]:
        """The contents of a section within this one, which may be absent."""
        section = self.values.get(key, {})
        if not isinstance(section, dict):
            raise wrong(self.label(key), section, f"a section [{f'{self.title}.{key}'.lstrip('.')}]")
        return section

    def named(self, key: str) -> dict[str, Any]:
        """A section whose keys are signals' names. Dots in a name need no quotes."""
        found = {}
        for name, value in _flattened(self.section(key)):
            if name in found:
                raise ValueError(f"[{key}] {excerpt(name)} is given twice; keep one")
            found[name] = value
        return found


def _flattened(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict) and value:
            yield from _flattened(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
