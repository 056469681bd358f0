"""Which environment stored transitions came from, and how it differs from another one. Local; it imports no module."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import gymnasium

from gala_mpi.config import EnvironmentConfig
from gala_mpi.config.keywords import has_placeholder, keyword
from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.storage.comparable import TASK, VARIATIONS

# These arguments change neither dynamics nor rewards.
HARMLESS = ("render_mode", "max_episode_steps")
DAMAGED = (ValueError, TypeError, LookupError, AttributeError, ConfigError)


@dataclass(frozen=True)
class Origin:
    """The settings that made some transitions. `entry_point` is another name of `env`, where a dataset gives one."""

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
        """Read what `environment_of` gave for a file of transitions. Returns None if that is missing or damaged."""
        try:
            values = json.loads(environment)
            variations = values[-1] if isinstance(values[-1], dict) else {}
            return cls._of_settings(dict(zip(TASK, values, strict=False)) | variations)
        except DAMAGED:
            return None

    @classmethod
    def _of_settings(cls, settings: dict[str, Any]) -> Origin:
        # A placeholder differs by simulator, so it stays text.
        keywords = {
            keyword(text)[0]: text.partition("=")[2] if has_placeholder(text) else keyword(text)[1]
            for text in settings["env_kwargs"]
        }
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

    def differences(self, other: Origin) -> Iterator[str]:
        """Yield a phrase for each setting that may give `other` different dynamics or rewards."""
        if not _same_name(self.env, other.env) and self.env != other.entry_point:
            yield f"--env is {other.env} there, but {self.env} here"
            return
        registered = gymnasium.registry.get(self.env.rpartition(":")[2])
        defaults = registered.kwargs if registered else {}
        own = defaults | self.keywords
        theirs = defaults | other.keywords
        for name in theirs | own:
            here, there = (_as_json(one[name]) if name in one else "not given" for one in (own, theirs))
            if name not in HARMLESS and here != there and own.get(name, here) != theirs.get(name, there):
                yield f"--env-kwargs {name} is {there:.80} there, but {here:.80} here"
        if len(self.wrappers) != len(other.wrappers) or not all(map(_same_name, self.wrappers, other.wrappers)):
            here, there = (", ".join(one.wrappers) or "not given" for one in (self, other))
            yield f"--wrapper is {there} there, but {here} here"
        if self.command != other.command:
            yield f"--env-command is {other.command!r} there, but {self.command!r} here"
        if set(self.conditions) != set(other.conditions):
            here, there = (" ".join(one.conditions) or "not given" for one in (self, other))
            yield f"--condition is {there:.80} there, but {here:.80} here"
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
        if any(isinstance(value, str) and has_placeholder(value) for value in self.keywords.values()):
            raise ValueError("its --env-kwargs differ by simulator")
        limit: dict[str, Any] = {"max_episode_steps": self.max_episode_steps} if self.max_episode_steps else {}
        try:
            return gymnasium.make(self.env, **self.keywords | limit)
        except Exception as error:
            raise ValueError(f"{self.env} cannot be made here ({first_line(error)})") from error


def _same_name(one: str, other: str) -> bool:
    """Whether two names are equal, where one of them may lack the module before its colon."""
    return one in (other, other.rpartition(":")[2]) or other == one.rpartition(":")[2]


def _as_json(value: Any) -> str:
    """Return the value as an EnvSpec stores it, in which tuples are lists."""
    try:
        return json.dumps(value)
    except TypeError:
        return repr(value)
