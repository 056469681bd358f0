"""What there is to set: every field of a command's options with its values, default and meaning, read from the code.

`--help` and the documentation are both made of it. A field's meaning is the string that follows it in its class.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import shutil
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args, get_origin, get_type_hints

from gala_mpi.settings.marks import POSITIONAL, REPEATED, STORED
from gala_mpi.settings.spellings import ALIASES

# Wide enough for most names with their values; longer ones have a line of their own.
NAME_WIDTH = 26
NARROWEST, WIDEST = 80, 120
HARD_SPACE = "\xa0"
REQUIRED = "required"
VALUES = {int: "INTEGER", float: "NUMBER", str: "TEXT", Path: "PATH"}
T = TypeVar("T")


@dataclass(frozen=True)
class Setting:
    """A setting as the command line spells it: `values` is what may follow its name, `default` empty if it has none."""

    name: str
    values: str
    default: str
    meaning: str

    @property
    def option(self) -> str:
        """The option with its values."""
        return f"{self.name} {self.values}".rstrip()

    @property
    def required(self) -> bool:
        """Whether the command cannot do without it."""
        return self.default == REQUIRED or not self.name.startswith("-")


@dataclass(frozen=True)
class Section:
    """Settings that belong together."""

    name: str
    meaning: str
    settings: tuple[Setting, ...]


def sections(options: type, defaults: Mapping[str, str] | None = None) -> list[Section]:
    """The sections of a command's options, with these `defaults` in place of the fields' own."""
    return [
        Section(title, " ".join((inspect.getdoc(kind) or "").split()), tuple(_settings(kind, defaults or {})))
        for title, kind in (nested(options) or {"options": options}).items()
    ]


@functools.cache
def nested(options: type) -> dict[str, Any]:
    """The class of each section, if the options have sections."""
    return {name: hint for name, hint in get_type_hints(options).items() if dataclasses.is_dataclass(hint)}


@functools.cache
def _annotations(options: type) -> dict[str, tuple[Any, Any]]:
    """The type and the mark of each setting. A Python keyword has a trailing underscore as a field."""
    return {
        name.rstrip("_"): get_args(hint) if hasattr(hint, "__metadata__") else (hint, None)
        for kind in nested(options).values() or [options]
        for name, hint in get_type_hints(kind, include_extras=True).items()
    }


def hints(options: type) -> dict[str, Any]:
    """The annotation of each setting of a command or a section, by the name that a user writes."""
    found = _annotations(options).items()
    return {name: Literal[tuple(mark())] if callable(mark) else hint for name, (hint, mark) in found}


def offered(options: type) -> dict[str, Any]:
    """The `hints` of the settings that have a flag and a keyword."""
    stored = marked(options, STORED)
    return {name: hint for name, hint in hints(options).items() if name not in stored}


def is_switch(hint: Any) -> bool:
    """Whether a setting with this annotation is turned on and off, as by --name and --no-name."""
    return hint in (bool, bool | None)


def marked(options: type, mark: str) -> list[str]:
    """The settings that have this one of the `marks`."""
    return [name for name, (_, found) in _annotations(options).items() if found == mark]


def required(options: type) -> list[str]:
    """The settings without a default."""
    return [field.name for field in dataclasses.fields(options) if _default(field) is REQUIRED]


def spelled(options: type, name: str) -> str:
    """A setting's name on the command line."""
    return name.upper() if name in marked(options, POSITIONAL) else f"--{name.replace('_', '-')}"


def values(options: Any) -> dict[str, Any]:
    """The value of each setting of a configuration or a section, by the name that a user writes."""
    parts = list(filter(dataclasses.is_dataclass, vars(options).values())) or [options]
    return {name.rstrip("_"): value for part in parts for name, value in vars(part).items()}


def build(options: type[T], given: Mapping[str, Any]) -> T:
    """The inverse of `values`; what is not `given` has its default. Raises ConfigError for a value out of range."""
    kind: Any = options
    parts = {title: build(section, given) for title, section in nested(kind).items()}
    names = {field.name: field.name.rstrip("_") for field in dataclasses.fields(kind)}
    return options(**(parts or {field: given[name] for field, name in names.items() if name in given}))


def accepted(hint: Any) -> list[Any]:
    """The types and the literal choices that an annotation allows for one value, or for each item of a tuple."""
    parts = [part for part in get_args(hint) if part is not Ellipsis]
    return [kind for part in parts for kind in accepted(part)] or [hint]


def usage(command: str, found: Sequence[Section]) -> str:
    """How the command is called: with what it needs, then with what it may be given."""
    needed = " ".join(setting.option for section in found for setting in section.settings if setting.required)
    return f"usage: gala-mpi {command} {needed} [OPTIONS]".replace("  ", " ")


def help_text(command: str, description: str, found: Sequence[Section]) -> str:
    """What `gala-mpi COMMAND --help` prints."""
    width = min(max(shutil.get_terminal_size().columns, NARROWEST), WIDEST)
    lines = [usage(command, found), "", description]
    for section in found:
        lines += ["", f"{section.name}: {section.meaning}".rstrip()]
        for setting in section.settings:
            lines += _paragraph(setting, width)
    return "\n".join(lines).replace(HARD_SPACE, " ")


def _paragraph(setting: Setting, width: int) -> Iterator[str]:
    # Not to be broken.
    default = f" (default:{HARD_SPACE}{setting.default})" if setting.default else ""
    if setting.default == REQUIRED:
        default = f" ({REQUIRED})"
    indent = " " * (NAME_WIDTH + 2)
    text = textwrap.wrap(setting.meaning + default, width - len(indent), break_on_hyphens=False)
    head = f"  {setting.option}"
    if len(head) < len(indent):
        yield head.ljust(len(indent)) + text[0]
        text = text[1:]
    else:
        yield head
    yield from (indent + line for line in text)


def _settings(kind: type, defaults: Mapping[str, str]) -> Iterator[Setting]:
    for field, (name, hint) in zip(dataclasses.fields(kind), hints(kind).items(), strict=True):
        if name in marked(kind, STORED):
            continue
        option, meaning = spelled(kind, name), _meanings(kind)[field.name]
        default = defaults.get(name, as_text(_default(field)))
        if name in ALIASES:
            meaning += f" Alias: {', '.join('--' + alias.replace('_', '-') for alias in ALIASES[name])}."
        if name in marked(kind, POSITIONAL):
            yield Setting(option, "..." if get_origin(hint) is tuple else "", "", meaning)
        elif is_switch(hint):
            yield Setting(f"{option}, --no-{option[2:]}", "", default, meaning)
        else:
            yield Setting(option, _values(str if name in marked(kind, REPEATED) else hint), default, meaning)


def _values(hint: Any) -> str:
    options = [option for option in get_args(hint) if option is not type(None)]
    if get_origin(hint) is Literal:
        return "{" + ",".join(map(str, options)) + "}"
    if get_origin(hint) is tuple:
        return f"{_values(options[0])} ..."
    return _values(options[0]) if options else VALUES[hint]


def as_text(value: object) -> str:
    """A value as the help shows it; empty for None."""
    if isinstance(value, tuple):
        return " ".join(map(str, value))
    if value is None or isinstance(value, bool):
        return {None: "", True: "on", False: "off"}[value]
    return f"{value:_}" if type(value) is int else str(value)


def _default(field: dataclasses.Field[Any]) -> object:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return REQUIRED if field.default is dataclasses.MISSING else field.default


@functools.cache
def _meanings(kind: type) -> dict[str, str]:
    """The string behind each field of a class, in one line; those of the classes that it builds on, too."""
    found = {name: text for base in kind.__bases__ if base is not object for name, text in _meanings(base).items()}
    body = ast.parse(textwrap.dedent(inspect.getsource(kind))).body[0]
    assert isinstance(body, ast.ClassDef)
    for field, following in zip(body.body, [*body.body[1:], None], strict=True):
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name):
            assert isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant), field.target.id
            found[field.target.id] = " ".join(str(following.value.value).split())
    return found
