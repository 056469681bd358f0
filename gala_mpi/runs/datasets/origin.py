"""Which environment stored transitions came from, and how it differs from another. It imports no module that
they name.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import gymnasium

from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.runs.comparable import TASK, VARIATIONS
from gala_mpi.runs.private_values import conceal, digest, is_digest, new_key, parse_value
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.keywords import keyword

# These arguments change neither dynamics nor rewards.
HARMLESS = ("render_mode", "max_episode_steps")
DAMAGED = (ValueError, TypeError, LookupError, AttributeError, ConfigError)


@dataclass(frozen=True)
class Origin:
    """The settings that made some transitions. `entry_point` is another name of `env`, where a dataset gives one.

    The values of `keywords` and `conditions` are digests, unless they are of a configuration, of a foreign dataset, or
    of transitions before format 2.
    """

    env: str
    keywords: dict[str, Any] = field(default_factory=dict)
    wrappers: tuple[str, ...] = ()
    command: str | None = None
    max_episode_steps: int | None = None
    entry_point: str | None = None
    disturb: bool = False
    conditions: tuple[str, ...] = ()

    @classmethod
    def of(cls, config: EnvironmentConfig) -> Origin:
        """Return the origin of the transitions that these settings make."""
        return cls._of_settings({name: getattr(config, name) for name in (*TASK, *VARIATIONS)})

    @classmethod
    def read(cls, environment: Any) -> Origin | None:
        """Read what `describe_environment` gave for a file of transitions; None if that is missing or damaged."""
        try:
            values = json.loads(environment)
            variations = values[-1] if isinstance(values[-1], dict) else {}
            return cls._of_settings(dict(zip(TASK, values, strict=False)) | variations)
        except DAMAGED:
            return None

    @classmethod
    def _of_settings(cls, settings: dict[str, Any]) -> Origin:
        keywords = {keyword(text)[0]: parse_value(text.partition("=")[2]) for text in settings["env_kwargs"]}
        wrappers = tuple(map(str, settings["wrapper"]))
        return cls(
            str(settings["env"]),
            keywords,
            wrappers,
            settings["env_command"],
            settings["max_episode_steps"],
            disturb=bool(settings.get("disturb")),
            conditions=tuple(map(str, settings.get("condition", ()))),
        )

    @classmethod
    def of_spec(cls, env_spec: Any) -> Origin | None:
        """Read the JSON of a Gymnasium EnvSpec. Returns None if that is missing or damaged."""
        try:
            spec = json.loads(env_spec)
            wrappers = tuple(str(wrapper["name"]) for wrapper in spec.get("additional_wrappers", ()))
            return cls(str(spec["id"]), dict(spec["kwargs"]), wrappers, entry_point=spec.get("entry_point"))
        except DAMAGED:
            return None

    def differences(self, other: Origin, key: bytes | None = None) -> Iterator[str]:
        """Yield a phrase for each setting that may give `other` different dynamics or rewards.

        Without the `key` of its digests, a digest cannot be told from a value. No phrase shows a value.
        """
        if not _same_name(self.env, other.env) and self.env != other.entry_point:
            yield f"--env is {other.env} there, but {self.env} here"
            return
        registered = gymnasium.registry.get(self.env.rpartition(":")[2])
        defaults = registered.kwargs if registered else {}
        own = defaults | self.keywords
        theirs = defaults | other.keywords
        for name in theirs | own:
            if name in HARMLESS:
                continue
            if (name in own) != (name in theirs):
                yield f"--env-kwargs {name} is given only {'here' if name in own else 'there'}"
            elif _differ(name, own[name], theirs[name], key):
                yield f"--env-kwargs {name} differs"
        if len(self.wrappers) != len(other.wrappers) or not all(map(_same_name, self.wrappers, other.wrappers)):
            here, there = (", ".join(one.wrappers) or "not given" for one in (self, other))
            yield f"--wrapper is {there} there, but {here} here"
        if self.command != other.command:
            yield f"--env-command is {other.command!r} there, but {self.command!r} here"
        own, theirs = (_by_name(one.conditions) for one in (self, other))
        for name in theirs | own:
            if (name in own) != (name in theirs):
                yield f"--condition {name} is given only {'here' if name in own else 'there'}"
            elif _differ(name, own[name], theirs[name], key):
                yield f"--condition {name} differs"
        if self.disturb != other.disturb:
            yield f"--disturb is given only {'here' if self.disturb else 'there'}"

    def make(self) -> gymnasium.Env[Any, Any]:
        """Make the environment, if Gymnasium alone can. Raises ValueError, which says why it cannot."""
        if self.env not in gymnasium.registry:
            raise ValueError(f"{self.env} is not one of Gymnasium's own ids")
        if self.wrappers:
            raise ValueError("it has a --wrapper")
        if self.disturb or self.conditions:
            raise ValueError("it was recorded under --disturb or --condition")
        if self.keywords:
            raise ValueError("it would show the values of --env-kwargs")
        limit: dict[str, Any] = {"max_episode_steps": self.max_episode_steps} if self.max_episode_steps else {}
        try:
            return gymnasium.make(self.env, **limit)
        except Exception as error:
            raise ValueError(f"{self.env} cannot be made here ({first_line(error)})") from error


def _same_name(one: str, other: str) -> bool:
    """Return whether two names are equal, where one of them may lack the module before its colon."""
    return one in (other, other.rpartition(":")[2]) or other == one.rpartition(":")[2]


def _by_name(conditions: tuple[str, ...]) -> dict[str, Any]:
    return {name: parse_value(text) for name, _, text in (one.partition("=") for one in conditions)}


def _differ(name: str, one: Any, other: Any, key: bytes | None) -> bool:
    """Return whether two values, each of which may be a digest, are known to differ."""
    if key is None and is_digest(one) != is_digest(other):
        return False
    key = key or new_key()
    return digest(name, one, key) != digest(name, other, key)


def holds_period_means(transitions_format: int, environment: EnvironmentConfig) -> bool:
    """Return whether stored transitions hold means over a period, which format 1 observed in place of its end."""
    if transitions_format > 1 or not environment.is_task_file:
        return False
    # Only a task file needs the plants, which are slow to import.
    from gala_mpi.plants.kind import TaskFileKind

    return TaskFileKind(environment).observes_averages()


def without_values(environment: Any, key: bytes) -> str | None:
    """Put digests into what `describe_environment` gave for transitions before format 2. None if that is damaged."""
    try:
        values = json.loads(environment)
        place = TASK.index("env_kwargs")
        values[place] = [conceal(text, key) for text in values[place]]
        if isinstance(variations := values[-1], dict) and "condition" in variations:
            variations["condition"] = [conceal(text, key) for text in variations["condition"]]
    except DAMAGED:
        return None
    return json.dumps(values)
