"""Operating conditions, as --condition and --unseen-condition give them. Nothing in them is executed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from gala_mpi.errors import ConfigError
from gala_mpi.settings.keywords import keyword

NAME = re.compile(r"\w[\w.-]{0,39}")
# The environment as it is.
NOMINAL = "nominal"


@dataclass(frozen=True)
class Condition:
    """A named version of an environment, with the same spaces.

    Attributes:
        changes: Texts key=value from the options: arguments of the environment, or keys of its task file. They go over
            what a task file says under this name.
        unseen: Whether it is only for evaluation.
    """

    name: str
    changes: tuple[str, ...] = ()
    unseen: bool = False

    @property
    def texts(self) -> tuple[str, ...]:
        """The values of --condition that give it."""
        return tuple(f"{self.name}:{change}" for change in self.changes) or (self.name,)

    @property
    def values(self) -> dict[str, object]:
        """The changes by their keys. Raises ConfigError."""
        parts = (change.partition("=") for change in self.changes)
        return {key: keyword(f"value={value}")[1] for key, _, value in parts}

    def refusal(self, reason: str) -> ConfigError:
        """Return the error that says what is wrong with it."""
        return ConfigError.because(_setting(self.unseen), f"{self.name}: {reason}")


def _setting(unseen: bool) -> str:
    return "unseen_condition" if unseen else "condition"


def parse_conditions(texts: Iterable[str], *, unseen: bool = False) -> list[Condition]:
    """Parse the values of --condition or --unseen-condition, in their order. Raises ConfigError."""
    changes: dict[str, dict[str, str]] = {}
    for text in texts:
        name, colon, change = text.partition(":")
        key, equals, value = change.partition("=")
        if not NAME.fullmatch(name) or (colon and not (key and equals)):
            raise ConfigError(_setting(unseen), text, "NAME:key=value, such as heavy:mass=2")
        try:
            keyword(f"value={value}")
        except ConfigError as error:
            raise ConfigError(_setting(unseen), text, "a value with matching brackets and quotes") from error
        own = changes.setdefault(name, {})
        if colon and own.setdefault(key, change) != change:
            raise Condition(name, unseen=unseen).refusal(f"{key} has two values; give each a name of its own")
    return [Condition(name, tuple(own.values()), unseen) for name, own in changes.items()]


def combined(trained: Sequence[str], unseen: Sequence[str], known: Sequence[Condition] = ()) -> list[Condition]:
    """Join the conditions of both options and the `known` ones, with those of training first. Raises ConfigError.

    There is always one for training. If `trained` names any, the other known ones are unseen.
    """
    by_name = {one.name: one for one in known}
    given: dict[str, Condition] = {}
    for one in (*parse_conditions(trained), *parse_conditions(unseen, unseen=True)):
        if one.name in given:
            raise one.refusal("it is a --condition too; rename one of them")
        given[one.name] = _over(by_name, one)
    others = [replace(one, unseen=one.unseen or bool(trained)) for one in known if one.name not in given]
    conditions = sorted([*others, *given.values()], key=lambda one: one.unseen)
    if conditions and not conditions[0].unseen:
        return conditions
    if any(one.name == NOMINAL for one in conditions):
        raise Condition(NOMINAL, unseen=True).refusal("no condition is left for training; name one with --condition")
    return [Condition(NOMINAL), *conditions]


def _over(known: dict[str, Condition], given: Condition) -> Condition:
    """Put the changes of the `given` condition over those of the known one of its name."""
    if given.name in known:
        changes = {text.partition("=")[0]: text for text in (*known[given.name].changes, *given.changes)}
        return replace(given, changes=tuple(changes.values()))
    if not given.changes and given.name != NOMINAL:
        names = ", ".join(dict.fromkeys([*known, NOMINAL]))
        raise given.refusal(f"there is no such condition; write {given.name}:key=value, or choose from {names}")
    return given
