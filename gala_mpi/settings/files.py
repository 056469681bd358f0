"""Configurations as TOML files: presets, and what a run was started with. What cannot be used raises ConfigError."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import tomllib
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Any, get_origin

from gala_mpi.errors import ConfigError, abridged, at_home, reaching
from gala_mpi.runs.upgrade import is_complete, upgrade_config
from gala_mpi.settings import TrainConfig, settings, spellings
from gala_mpi.settings.algorithms import default_preset
from gala_mpi.settings.keywords import unquoted
from gala_mpi.settings.sourced import DEFAULT, Sourced
from gala_mpi.settings.spellings import preset_names as preset_names
from gala_mpi.text_files import excerpt, read_text

# Of the settings that a run stores, and of a preset with its comments.
CONFIG_BYTES, PRESET_BYTES = 2**14, 2**18
DEEPEST = 32
TOO_DEEP = f"keys or values are nested more than {DEEPEST} levels deep"
# tomllib needs time and memory of the square of a dotted key's length, so such a key must not reach it.
DEEP_KEY = re.compile(rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{DEEPEST}}}""")
COMMAND_LINE_ONLY = ("preset", "resume", "out")
KINDS = {int: 'a whole number such as 1000, 1e6 or "10M"', float: "a number", bool: "true or false", str: "a string"}
SECTIONS = settings.nested(TrainConfig)
HOMES = {name: title for title, section in vars(TrainConfig()).items() for name in settings.values(section)}


class _Float(float):
    """A float that prints as it was written, so that an integer setting reads it as the command line does."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


@dataclasses.dataclass(frozen=True)
class Preset:
    """The `values` in a file, and the built-in preset that it `extends`.

    A `complete` one, such as a run's own configuration, stands on no other. The values of any other act as flags do.
    """

    name: str
    values: dict[str, Any]
    extends: str | None
    complete: bool

    @property
    def is_open(self) -> bool:
        """Whether the algorithm and the environment are still to select the preset beneath it."""
        return not (self.extends or self.complete)

    def closed(self, given: Mapping[str, Any]) -> Preset:
        """Put an open file on the preset that its values select, with the `given` settings over them."""
        if not self.is_open:
            return self
        return dataclasses.replace(self, extends=default_preset({**self.values, **given}))

    @property
    def built_in(self) -> str | None:
        """The built-in preset that this is, or extends."""
        return self.name if self.name in preset_names() else self.extends

    def beneath(self) -> Sourced:
        """Its settings, but for those that a user's file puts over a built-in preset."""
        found = read_preset(self.extends).beneath() if self.extends else Sourced()
        if not self.extends:
            found.take(self.values, f"preset {self.name}")
        elif self.name == self.built_in:
            found.choose(self.values, f"preset {self.name}", built_in=True)
            found.chosen.clear()
        found.take({"preset": self.name}, DEFAULT)
        return found

    def put_over(self, found: Sourced) -> None:
        """Add the settings that `beneath` leaves out. They act as their flags would."""
        if self.built_in not in (None, self.name):
            found.choose(self.values, f"preset {self.name}", built_in=True)


def load_preset(preset: str) -> TrainConfig:
    """The configuration that a preset's name, or the path of a TOML file, stands for."""
    file = read_preset(preset)
    # The caller may name the environment later, so it must not be taken for an Atari game.
    file = file.closed({"env": file.values.get("env", "")})
    file.put_over(found := file.beneath())
    return found.config


def read_preset(preset: str) -> Preset:
    """What the built-in preset of this name, or the TOML file at this path, says."""
    preset = spellings.choice(preset, preset_names())
    if preset not in preset_names():
        return _read(_text_of(preset), "preset", preset)
    text = (resources.files("gala_mpi.settings") / "presets" / f"{preset}.toml").read_text("utf-8")
    return dataclasses.replace(_read(text, "preset", preset), complete=True)


def _text_of(preset: str) -> str:
    path = at_home("preset", Path(preset))
    with reaching("preset", preset):
        if path.suffix.lower() == ".toml" and not path.exists():
            raise ConfigError.because("preset", f"{preset} does not exist; check the path")
        if path.suffix.lower() != ".toml" or not path.is_file():
            raise ConfigError("preset", preset, f"one of {', '.join(preset_names())}, or the path of a .toml file")
    try:
        return read_text(path, PRESET_BYTES)
    except (OSError, ValueError) as error:
        raise ConfigError.because("preset", f"cannot read {preset!r}: {error}") from error


def read_config(text: str, option: str, value: str) -> TrainConfig:
    """The configuration in a TOML text that `option` led to with its `value`; ConfigError names these."""
    return settings.build(TrainConfig, _read(text, option, value).values)


def _read(text: str, option: str, name: str) -> Preset:
    try:
        tables = _parsed(text)
        extends = tables.pop("extends", None)
        if extends is not None:
            extends = _single("extends", extends, preset_names())
            if tables.get("format") == 1:
                raise ValueError("format 1 has no extends; delete one of the two")
        complete = is_complete(tables, text)
        values = _values(upgrade_config(tables, complete=complete))
    except ValueError as error:
        raise ConfigError.because(option, f"{abridged(repr(name))}: {abridged(str(error))}") from error
    return Preset(name, values, extends, complete)


def parse_toml(text: str, advice: str) -> dict[str, Any]:
    """The tables of a TOML text, of bounded depth. Raises ValueError, with the `advice` after a line that is wrong."""
    if DEEP_KEY.search(text):
        raise ValueError(TOO_DEEP)
    try:
        tables = tomllib.loads(text, parse_float=_Float)
    except RecursionError as error:
        raise ValueError(TOO_DEEP) from error
    except ValueError as error:
        raise ValueError(f"not valid TOML: {error}{_offending_line(text, str(error), advice)}") from error
    _check_sizes(tables)
    return tables


def _parsed(text: str) -> dict[str, Any]:
    """The tables of a TOML text, with the known sections and keys in their own spelling. Raises ValueError."""
    tables = parse_toml(text, 'write each key once, with a value such as 0.5, true, "adam", "10M" or [64, 64]')
    return {
        section: _respelled(values, list(HOMES)) if isinstance(values, dict) else values
        for section, values in _respelled(tables, [*SECTIONS, "extends"]).items()
    }


def _offending_line(text: str, message: str, advice: str) -> str:
    found = re.search(r"\(at line (\d+), column \d+\)$", message)
    if found is None:
        return ""
    line = text.split("\n")[int(found[1]) - 1]
    return f": {excerpt(line)!r} ({advice})"


def _check_sizes(value: object, depth: int = 0) -> None:
    if depth > DEEPEST:
        raise ValueError(TOO_DEEP)
    # Python refuses to print much longer ones. Seeds of NumPy among env_kwargs have 128 bits.
    if isinstance(value, int) and value.bit_length() > 1000:
        raise ValueError("an integer is too large")
    if isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            _check_sizes(part, depth + 1)


def _respelled(table: dict[str, Any], names: list[str]) -> dict[str, Any]:
    keys: dict[str, str] = {}
    for key in table:
        name = spellings.setting_name(key.lower(), names) or key
        if keys.setdefault(name, key) != key:
            raise ValueError(f"{keys[name]} and {key} mean the same; keep one of them")
    return {name: table[key] for name, key in keys.items()}


def _values(tables: dict[str, Any]) -> dict[str, Any]:
    """The values by name, each checked for its section and type. Raises ValueError."""
    found, hints = {}, settings.hints(TrainConfig)
    for section, values in tables.items():
        if not isinstance(values, dict) or section == "env_kwargs":
            raise ValueError(f"{excerpt(section)!r} is outside any section; {_advice(section)}")
        if section not in SECTIONS:
            raise ValueError(f"unknown section {excerpt(section)!r}; the sections are {', '.join(SECTIONS)}")
        for key, value in values.items():
            if HOMES.get(key) != section or key in COMMAND_LINE_ONLY:
                raise ValueError(f"[{section}] has no setting {excerpt(key)!r}; {_advice(key)}")
            found[key] = _converted(key, value, hints[key])
    return found


def _advice(key: str) -> str:
    """What to do about a key that is unknown where it stands."""
    if key in ("extends", "format"):
        return "it belongs before the first section"
    name = spellings.setting_name(key.lower(), HOMES)
    if name in COMMAND_LINE_ONLY:
        return f"give --{name} on the command line"
    if name is not None:
        return f"it belongs in [{HOMES[name]}]"
    like = spellings.similar_name(excerpt(key), HOMES)
    return f"did you mean {like} in [{HOMES[like]}]?" if like else "gala-mpi train --help-all lists the settings"


def _converted(key: str, value: object, hint: Any) -> object:
    """A TOML value as the type that the field's annotation asks for. Raises ValueError."""
    kinds = settings.accepted(hint)
    if get_origin(hint) is not tuple:
        return _single(key, value, kinds)
    if key == "env_kwargs" and isinstance(value, dict):
        value = [f"{word}={unquoted(json.dumps(given, default=str))}" for word, given in value.items()]
    if int in kinds and isinstance(value, str):
        value = spellings.integers(value) or value
    if not isinstance(value, list):
        example = "[64, 64]" if int in kinds else '["a", "b"]'
        raise ValueError(f"{key} must be a list such as {example}, not {excerpt(repr(value))}")
    return tuple(_single(f"each item of {key}", item, kinds) for item in value)


def _single(key: str, value: object, kinds: list[Any]) -> object:
    choices = [kind for kind in kinds if isinstance(kind, str)]
    if isinstance(value, str):
        if (chosen := spellings.choice(value, choices)) in choices:
            return chosen
        if str in kinds:
            return spellings.named_choice(key, value)
        if Path in kinds and value:
            return Path(value)
    if type(value) is bool and bool in kinds:
        return value
    if int in kinds and (number := spellings.integer(str(value))) is not None:
        if abs(number) >= 2**63:
            raise ValueError(f"{key} must fit into 64 bits")
        return number
    if float in kinds:
        with contextlib.suppress(ValueError):
            return float(str(value))
    allowed = [*map(repr, choices), *(KINDS[kind] for kind in kinds if kind in KINDS)]
    raise ValueError(f"{key} must be {' or '.join(allowed) or 'a path'}, not {excerpt(repr(value))}")
