"""Reading a command's arguments into its frozen dataclass; what is wrong with them becomes one line."""

from __future__ import annotations

import contextlib
import io
import re
from dataclasses import field, is_dataclass, make_dataclass, replace
from typing import Any, TypeVar, cast, get_origin

import tyro

from gala_mpi.config import settings, spellings
from gala_mpi.errors import UsageError, abridged

T = TypeVar("T")
# What the parser says, and what is said instead.
CLEARER = (
    # Of a number that may be None: the complaint about the number, for the next patterns.
    (r"^(Error parsing \S+:) no type matching .* <class '(?:int|float)'>:(.*?)(?: - <class .*)?$", r"\1\2"),
    (
        r"^Error parsing (\S+): invalid literal for int\(\) with base 10: (.*)",
        rf"\1: invalid value \2; expected {spellings.AN_INTEGER}",
    ),
    (
        r"^Error parsing (\S+): could not convert string to float: (.*)",
        r"\1: invalid value \2; expected a number such as 0.001",
    ),
    (
        r"^Error parsing (\S+): Could not find valid parse for arguments: \[(.*)\]",
        r"\1: invalid value \2; expected values separated by spaces",
    ),
    (
        r"^invalid choice (.*) for argument '(\S+)'\. Expected one of \((.*?),?\)\.",
        r"\2: invalid value \1; expected one of \3",
    ),
    (r"^Missing value for argument '(\S+)'\. .*", r"\1: a value is required"),
    (r"^Unrecognized options: (.*)", r"\1: unexpected argument; no option before it takes this value"),
)


def parse(options: type[T], command: str, description: str, args: list[str], default: T | None = None) -> T:
    """The `options` that `args` describe, on top of `default`. Raises UsageError, whose text is one line."""
    _refuse_nothing(args)
    args = canonical(options, args)
    said = io.StringIO()
    try:
        with contextlib.redirect_stderr(said), contextlib.redirect_stdout(said):
            if default is not None and all(map(is_dataclass, vars(default).values())):
                return cast(T, _with_named(default, command, description, args))
            return _tyro(options, command, description, args, default)
    except SystemExit as error:
        lines, found = _lines(said.getvalue()), settings.sections(options)
        line = " ".join(lines)
        # The parser names what it misses, or cannot read, before what it does not know; and what stands behind that.
        if unknown := _unknown(args, found):
            raise UsageError(f"{abridged('; '.join(unknown))} (see gala-mpi {command} --help)") from error
        if missing := _missing(lines, found):
            raise UsageError(f"{' and '.join(missing)}: not given; {settings.usage(command, found)}") from error
        for pattern, ours in CLEARER:
            line = re.sub(pattern, ours, line)
        raise UsageError(f"{abridged(line)} (see gala-mpi {command} --help)") from error


def canonical(options: type, args: list[str]) -> list[str]:
    """`args` with aliases, choices, whole numbers and lists spelled as the dataclass `options` spells them.

    `--lr=1 --algorithm PPO --hidden 1k,64` becomes `--learning-rate=1 --algorithm ppo --hidden 1000 64`. What is not
    understood is left for `parse` to refuse: this never raises, and a second call changes nothing.
    """
    hints = settings.hints(options)
    found: list[str] = []
    # The setting that the next argument is a value of.
    name: str | None = None
    for index, arg in enumerate(args):
        if arg == "--":
            return [*found, *args[index:]]
        if arg.startswith("--"):
            given, equals, value = arg.partition("=")
            option, name = _option(given, hints)
            if not equals:
                found.append(option)
                continue
            values = _values(name, hints[name], value) if name else [value]
            found += [f"{option}={values[0]}"] if len(values) == 1 else [option, *values]
        else:
            found += _values(name, hints[name], arg) if name else [arg]
        if name and get_origin(hints[name]) is not tuple:
            name = None
    return found


def _option(given: str, hints: dict[str, Any]) -> tuple[str, str | None]:
    """An option's own spelling, and the name of its setting if it has one."""
    for prefix in ("--", "--no-"):
        if name := spellings.setting_name(given.replace("_", "-").removeprefix(prefix), hints):
            return prefix + name.replace("_", "-"), name
    return given, None


def _values(name: str, hint: Any, text: str) -> list[str]:
    """The values that one argument gives a setting."""
    kinds = settings.accepted(hint)
    if str in kinds:
        return [spellings.named_choice(name, text)]
    if int in kinds and get_origin(hint) is tuple:
        numbers = spellings.integers(text)
        return [text] if numbers is None or not text else [str(number) for number in numbers]
    if int in kinds and (number := spellings.integer(text)) is not None:
        return [str(number)]
    choices = [kind for kind in kinds if isinstance(kind, str)]
    if type(None) in kinds and (int in kinds or float in kinds):
        choices.append("None")
    return [spellings.choice(text, choices)]


def _refuse_nothing(args: list[str]) -> None:
    """Raise UsageError for an option that is given nothing, by a variable that is not set, say: as a path, a here."""
    for index, arg in enumerate(args):
        option, equals, value = arg.partition("=")
        if arg == "" or (arg.startswith("--") and equals and not value):
            name = option or (args[index - 1] if index else "")
            raise UsageError(f"{name}: invalid value ''; expected a value".lstrip(": "))


def help_text(options: type[T], command: str, description: str, default: T | None = None) -> str:
    """What `gala-mpi COMMAND --help` prints."""
    return settings.help_text(command, description, settings.sections(options, default))


def _with_named(default: Any, command: str, description: str, args: list[str]) -> Any:
    """`default`, which consists of sections, with the settings that `args` name.

    The parser is shown those alone: it takes milliseconds to prepare for each, on every rank.
    """
    named = {arg[2:].partition("=")[0].replace("-", "_") for arg in args if arg.startswith("--")}
    shown = [
        (name, hint, field(default=getattr(section, name)))
        for section in vars(default).values()
        for name, hint in settings.type_hints(type(section), include_extras=True).items()
        if named & {name.rstrip("_"), f"no_{name}"}
    ]
    given = vars(_tyro(make_dataclass("Named", shown), command, description, args, None))
    sections = {
        title: replace(section, **{name: given[name] for name in given.keys() & vars(section).keys()})
        for title, section in vars(default).items()
    }
    return replace(default, **sections)


def _tyro(options: type[T], command: str, description: str, args: list[str], default: T | None) -> T:
    made = tyro.cli(
        options,
        prog=f"gala-mpi {command}",
        description=description,
        args=args,
        default=default,
        config=(tyro.conf.OmitArgPrefixes,),
    )
    return cast(T, made)


def _missing(lines: list[str], found: list[settings.Section]) -> list[str]:
    """The settings that the parser misses. Each stands at the beginning of a line, before its meaning."""
    if not lines or not lines[0].startswith("Missing from"):
        return []
    first_words = {line.partition(" ")[0] for line in lines}
    needed = [setting.name for section in found for setting in section.settings if setting.required]
    return [name for name in needed if name in first_words]


def _unknown(args: list[str], found: list[settings.Section]) -> list[str]:
    """A line on each option among `args` that there is not."""
    names = {name for section in found for setting in section.settings for name in setting.name.split(", ")}
    given = [arg.partition("=")[0].replace("_", "-") for arg in args if arg.startswith("--")]
    return [f"{name}: no such option{_meant(name, names)}" for name in dict.fromkeys(given) if name not in names]


def _meant(given: str, names: set[str]) -> str:
    """A question after the option that may be meant by one that there is not, if any is like it."""
    bare = {name[2:].replace("-", "_"): name for name in names if name.startswith("--")}
    like = spellings.similar_name(given.removeprefix("--"), bare)
    return f" (did you mean {bare[like]}?)" if like else ""


def _lines(box: str) -> list[str]:
    """The message of a parser's error box: the lines between its title and the next rule."""
    lines = [re.sub(r"^[\s│|]+|[\s│|]+$", "", line) for line in box.splitlines()]
    rules = [index for index, line in enumerate(lines) if re.fullmatch(r"[─╭╮╰╯-]{5,}", line)]
    body = lines[rules[0] + 1 : rules[1]] if len(rules) > 1 else lines
    return [line for line in body if line]
