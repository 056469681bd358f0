"""The keywords of `train` as the mapping that flags give, with the same spellings and checks. Local."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_origin

import numpy as np

from gala_mpi.errors import ConfigError, UsageError, at_home
from gala_mpi.runs.run_folder import as_toml, saved_config
from gala_mpi.settings import LearnerConfig, TrainConfig, settings, spellings
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.arguments import converted
from gala_mpi.settings.files import load_preset, read_config
from gala_mpi.settings.keywords import as_keyword
from gala_mpi.user_code import PROVIDED, provide, withdraw

FACTORIES = {
    "env": "an id, or a function that returns a new environment for each simulator, such as lambda: MyEnv()",
    "network": "a name, or a function that takes the observation space and returns a new nn.Module",
    "wrapper": "module:name, or a function that takes an environment and returns one",
    "base_controller": "module:name, or a function, class or callable object that gives an observation's action",
}


def checked_config(config: object, given: Mapping[str, Any]) -> tuple[TrainConfig | None, dict[str, Any]]:
    """A typed configuration, checked like a preset, and the keywords with what belongs to one start alone.

    Dataclasses check no types: a misspelled choice would pass for another. Raises UsageError.
    """
    if config is None:
        return None, dict(given)
    if not isinstance(config, TrainConfig):
        raise UsageError(f"config: invalid value {config!r:.80}; expected a TrainConfig (pass settings as keywords)")
    name = config.run.preset
    only_named = (
        name in spellings.preset_names() and config.learner == TrainConfig().learner != load_preset(name).learner
    )
    if only_named or given.get("preset") is not None:
        raise ConfigError.because("preset", "a config replaces the preset; build it from gala_mpi.load_preset(name)")
    try:
        checked = read_config(as_toml(config), "CONFIG", "TrainConfig")
    except TypeError as error:
        raise UsageError(
            f"config: it must hold plain numbers and strings ({error}); pass others as keywords"
        ) from error
    algorithm = config.learner.algorithm
    if algorithm != LearnerConfig.algorithm and config.learner == LearnerConfig(algorithm=algorithm):
        remedy = f"build the config from gala_mpi.load_preset({spec_for(algorithm).preset!r}), or pass keywords"
        raise ConfigError.because("algorithm", f"the defaults of LearnerConfig are A2C's; {remedy}")
    folders = {} if given.keys() & {"out", "resume"} else {"out": config.record.out, "resume": config.run.resume}
    run = replace(checked.run, preset=name, time_limit_s=config.run.time_limit_s)
    return replace(checked, run=run), {**folders, **given}


def stored_code(resume: object) -> list[tuple[str, str]]:
    """The options that name code in the run to be resumed. What is wrong with that run is told when it is read."""
    if isinstance(resume, str | os.PathLike):
        with contextlib.suppress(ConfigError):
            return config.code if (config := saved_config(at_home("resume", Path(resume)))) else []
    return []


class Keywords:
    """Callables get names, which hold until `close`. `stored`: those that the resumed run has for them."""

    def __init__(self, stored: Sequence[tuple[str, str]] = ()) -> None:
        self._stored = stored
        self.names: list[str] = []

    def read(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """The values by the names of their settings. Raises ConfigError for an unknown keyword or a wrong type."""
        hints = settings.offered(TrainConfig)
        keys: dict[str, str] = {}
        for key in given:
            if (name := spellings.setting_name(key.rstrip("_"), hints)) is None:
                like = spellings.similar_name(key, hints)
                advice = f"did you mean {like}?" if like else "gala-mpi train --help-all lists them"
                raise ConfigError.because(key, f"no such setting; {advice}")
            if keys.setdefault(name, key) != key:
                raise ConfigError.because(name, f"{keys[name]} and {key} mean the same; give one of them")
        # In a fixed order: lambdas are numbered as they come.
        return {
            name: converted(name, hints[name], self._words(name, hints[name], _plain(given[key])))
            for name, key in sorted(keys.items())
            # For an optional number None is a value; otherwise it asks for the default.
            if given[key] is not None or hints[name] in (int | None, float | None)
        }

    def _words(self, name: str, hint: Any, value: Any) -> list[str]:
        if value is None:
            return ["None"]
        if settings.is_switch(hint):
            if value not in (True, False):
                raise ConfigError(name, value, "True or False")
            return [str(bool(value))]
        if name == "env_kwargs" and isinstance(value, Mapping):
            plain = {key: one.item() if isinstance(one, np.generic) else one for key, one in value.items()}
            return [as_keyword(key, one, exact=True) for key, one in plain.items()]
        several = get_origin(hint) is tuple and (isinstance(value, list | tuple) or value == {})
        return [self._text(name, _plain(one)) for one in (value if several else [value])]

    def _text(self, name: str, value: object) -> str:
        if name in FACTORIES and not isinstance(value, str):
            is_module = hasattr(value, "state_dict") and not isinstance(value, type)
            if not callable(value) or is_module:
                raise ConfigError(name, type(value).__name__ + " object", FACTORIES[name])
            return self._name(f"--{name.replace('_', '-')}", value)
        if isinstance(value, os.PathLike):
            return os.fsdecode(value)
        if not isinstance(value, str | int | float):
            raise ConfigError(name, value, "a single number, string or path")
        return str(value)

    def _name(self, option: str, code: Callable[..., Any]) -> str:
        """A callable keeps its stored name if it has only moved: from a notebook to a module, say."""
        name = provide(code)
        if name not in self.names:
            free = [old for flag, old in self._stored if flag == option and old not in self.names]
            if moved := next((old for old in free if _bare(old) == _bare(name)), None):
                withdraw(name)
                name, PROVIDED[moved] = moved, code
            self.names.append(name)
        return name

    def close(self) -> None:
        """Withdraw the names."""
        for name in self.names:
            withdraw(name)


def _bare(name: str) -> str:
    return re.split("[:.]", name.partition("#")[0])[-1]


def _plain(value: Any) -> Any:
    return value.tolist() if isinstance(value, np.generic | np.ndarray) else value
