"""The settings of a run as one mapping, in which each value knows its source. Local."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gala_mpi.errors import ConfigError
from gala_mpi.settings import TrainConfig, settings
from gala_mpi.settings.keywords import merged_keywords
from gala_mpi.settings.sections import DERIVED_FROM

DEFAULT = "default"
SCALED_BY = {
    "learning_rate": "learning_rate_scaling",
    "clip_range": "clip_range_scaling",
    "clip_range_final": "clip_range_scaling",
}
# What else would change a given value, and how that is switched off.
MODIFIED_BY = {
    "learning_rate": ("critic_rate_factor", 1.0),
    "gamma": ("gamma_warmup", 0),
    "replay_ratio": ("replay_ratio_max", None),
    "history": ("action_history", None),
}


class Sourced:
    """`values` and their `sources` by name, starting from the defaults. `chosen` names those that a user has given."""

    def __init__(self) -> None:
        self.values = settings.values(TrainConfig())
        self.sources = dict.fromkeys(self.values, DEFAULT)
        self.chosen: set[str] = set()

    @property
    def config(self) -> TrainConfig:
        """The values as a configuration. Raises ConfigError for one that is out of range."""
        return settings.build(TrainConfig, self.values)

    def take(self, values: Mapping[str, Any], source: str) -> None:
        """Put these values over the present ones."""
        self.values |= values
        self.sources |= dict.fromkeys(values, source)

    def derive(self, config: TrainConfig, source: str) -> None:
        """Take the values in which `config` differs."""
        self.take(
            {name: value for name, value in settings.values(config).items() if value != self.values[name]}, source
        )

    def choose(self, values: Mapping[str, Any], source: str, *, built_in: bool) -> None:
        """Take a user's values, and switch off whatever would derive them. Raises ConfigError.

        On a `built_in` preset, a learning rate or clip range is also exempt from scaling by the ranks, the rate holds
        for the critic too, and a discount holds from the start. The environment's arguments are merged by key, unless
        an empty list drops them.
        """
        arguments = merged_keywords(self.values["env_kwargs"], values.get("env_kwargs", ()))
        self.take(values, source)
        if values.get("env_kwargs"):
            self.values["env_kwargs"] = arguments
        self.chosen |= values.keys()
        fixed = set(values)
        for name in values:
            because = f"{name} is given"
            if of_job := DERIVED_FROM.get(name):
                if values.get(of_job) is not None:
                    reason = f"it determines --{name.replace('_', '-')}; give only one of the two"
                    raise ConfigError.because(of_job, reason)
                self.take({of_job: None}, because)
            if built_in and (by := SCALED_BY.get(name)) and by not in self.chosen and self.values[by] == "ranks":
                self.take({by: "none"}, because)
            if built_in and name in MODIFIED_BY:
                by, off = MODIFIED_BY[name]
                if by not in self.chosen and self.values[by] != off:
                    self.take({by: off}, because)
                    fixed.add(by)
        self.values["from_spaces"] = tuple(name for name in self.values["from_spaces"] if name not in fixed)
