"""Reading a command's arguments by the fields of its dataclass; what is wrong with them becomes one line. Local.

argparse would refuse spellings that releases took: `--stop-at-return -1e3`, `--hidden=64 64`, `--policy mean best RUN`.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar, get_origin

from gala_mpi.errors import ConfigError, UsageError, abridged
from gala_mpi.settings import settings, spellings
from gala_mpi.settings.marks import POSITIONAL, REPEATED

T = TypeVar("T")
OPTION = re.compile(r"--$|-+(?!(?:inf|infinity|nan)$)[a-z]", re.IGNORECASE)
EXPECTED = {int: spellings.AN_INTEGER, float: "a number such as 0.001"}
# A script that passes None for one of these must not start another run than it meant.
NEVER_NONE = ("preset", "resume")


def parse(options: type[T], command: str, args: Sequence[str]) -> T:
    """The dataclass `options` that `args` describe. Raises UsageError."""
    given = read(options, command, args)
    if missing := [settings.spelled(options, name) for name in settings.required(options) if name not in given]:
        raise UsageError(f"{' and '.join(missing)}: not given; {settings.usage(command, settings.sections(options))}")
    return settings.build(options, given)


def read(options: type, command: str, args: Sequence[str]) -> dict[str, Any]:
    """The values that `args` give, by the names of their settings. Raises UsageError."""
    texts, faults = split(options, args)
    hints = settings.hints(options)
    try:
        if faults:
            raise UsageError(abridged("; ".join(dict.fromkeys(faults))))
        return {name: converted(name, hints[name], words) for name, words in texts.items()}
    except UsageError as error:
        raise UsageError(f"{error} (see gala-mpi {command} --help)") from error


def split(options: type, args: Sequence[str]) -> tuple[dict[str, list[str]], list[str]]:
    """The words that `args` give each setting, and what is wrong with the other arguments. It never raises."""
    hints, repeated = settings.offered(options), settings.marked(options, REPEATED)
    positional = {name: hints.pop(name) for name in settings.marked(options, POSITIONAL)}
    switches = [name for name, hint in hints.items() if settings.is_switch(hint)]
    texts: dict[str, list[str]] = {}
    loose: list[str] = []
    rest, faults, stray = deque(args), [], []
    while rest and (arg := rest.popleft()) != "--":
        flag, equals, value = arg.partition("=")
        word, words = flag.removeprefix("--").replace("-", "_"), [value] if equals else []
        if not OPTION.match(arg):
            loose.append(arg)
        elif name := spellings.setting_name(word.removeprefix("no_"), switches):
            texts[name] = [str(not word.startswith("no_"))]
            stray += words
        elif name := spellings.setting_name(word, hints):
            several = get_origin(hints[name]) is tuple and name not in repeated
            # A list leaves the last argument to a positional that still needs one.
            spared = several and bool(positional) and not loose
            while len(rest) > spared and not OPTION.match(rest[0]) and (several or not words):
                words.append(rest.popleft())
            if not words and not several:
                faults.append(f"{flag}: a value is required")
            texts[name] = [*texts.get(name, []), *words] if name in repeated else words
        else:
            like = spellings.similar_name(word, [*hints, *(f"no_{name}" for name in switches)])
            faults.append(f"{flag}: no such option" + (f" (did you mean --{like.replace('_', '-')}?)" if like else ""))
    loose += rest
    for name, hint in positional.items() if loose else ():
        count = len(loose) if get_origin(hint) is tuple else 1
        texts[name], loose = loose[:count], loose[count:]
        faults += [f"{name.upper()}: invalid value ''; expected a value"] * ("" in texts[name])
    if not faults and (unexpected := ", ".join(word or "''" for word in (*stray, *loose))):
        faults.append(f"{unexpected}: unexpected argument; no option before it takes this value")
    return texts, faults


def converted(name: str, hint: Any, words: Sequence[str]) -> Any:
    """The value that `words` spell for a setting with this annotation. Raises ConfigError."""
    if "" in words:
        # From a variable that is not set, say. As a path it would be the current folder.
        raise ConfigError(name, "", "a value")
    kinds = settings.accepted(hint)
    if get_origin(hint) is not tuple:
        return _single(name, kinds, words[0])
    if int not in kinds:
        return tuple(_single(name, kinds, word) for word in words)
    if (numbers := spellings.integers(" ".join(word.strip("[]() ") for word in words))) is None:
        raise ConfigError(name, " ".join(words), "whole numbers separated by spaces")
    return tuple(numbers)


def _single(name: str, kinds: list[Any], word: str) -> object:
    choices, numeric = [kind for kind in kinds if isinstance(kind, str)], int in kinds or float in kinds
    if type(None) in kinds and name not in NEVER_NONE and (word.title() if numeric else word) == "None":
        return None
    if bool in kinds:
        return word == "True"
    if Path in kinds:
        return Path(word)
    if str in kinds:
        return spellings.named_choice(name, word)
    if (chosen := spellings.choice(word, choices)) in choices:
        return chosen
    if int in kinds and (number := spellings.integer(word)) is not None:
        return number
    if float in kinds:
        with contextlib.suppress(ValueError):
            return float(word)
        if name.endswith("_s"):
            raise ConfigError(name, word, "a number of seconds, without a unit")
    raise ConfigError(name, word, EXPECTED.get(kinds[0], f"one of {', '.join(map(repr, choices))}"))


def help_text(options: type, command: str, description: str) -> str:
    """What `gala-mpi COMMAND --help` prints."""
    return settings.help_text(command, description, settings.sections(options))
