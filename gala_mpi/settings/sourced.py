"""The settings of a run as one mapping, in which each value knows its source."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gala_mpi.errors import ConfigError
from gala_mpi.settings.config import TrainConfig
from gala_mpi.settings.keywords import merged_keywords
from gala_mpi.settings.schema import build, flag_name, flat_values
from gala_mpi.settings.sections import DERIVED_FROM

DEFAULT = "default"
FLAG = "flag"
# Pairs that state one quantity, and whose second is optional. Whoever gives only the first states all of it.
PAIRS = DERIVED_FROM | {"replay_ratio": "replay_ratio_max", "history": "action_history"}


class Sourced:
    """Settings that are being put together, starting from the defaults of their fields.

    Attributes:
        values: The value of each setting, by name.
        sources: Where each value comes from, as a dry run shows it.
        fixed: The settings that a user or a stored run has decided. Only the others are adapted to the job.
    """

    def __init__(self) -> None:
        self.values = flat_values(TrainConfig())
        self.sources = dict.fromkeys(self.values, DEFAULT)
        self.fixed: set[str] = set()

    @property
    def config(self) -> TrainConfig:
        """The values as a configuration. Raises ConfigError for one that is out of range."""
        return build(TrainConfig, self.values)

    def assign(self, values: Mapping[str, Any], source: str) -> None:
        """Fix some values as they are."""
        self.values |= values
        self.sources |= dict.fromkeys(values, source)
        self.fixed |= values.keys()

    def assign_changes(self, config: TrainConfig, source: str) -> None:
        """Fix the values in which `config` differs."""
        self.assign({name: value for name, value in flat_values(config).items() if value != self.values[name]}, source)

    def override(self, values: Mapping[str, Any], source: str) -> None:
        """Fix some values as flags do, whatever the present ones come from. Raises ConfigError.

        The spaces no longer choose them. `env_kwargs` are merged by key and `log_info` is added to, unless an empty
        list drops them.
        """
        merged = dict(values)
        if values.get("env_kwargs"):
            merged["env_kwargs"] = merged_keywords(self.values["env_kwargs"], values["env_kwargs"])
        if values.get("log_info"):
            merged["log_info"] = (*self.values["log_info"], *values["log_info"])
        self.assign(merged, source)
        for first, second in PAIRS.items():
            if first in values and second not in values:
                self.assign({second: None}, f"{first} is given")
            elif first in values and first in DERIVED_FROM and values[second] is not None:
                raise ConfigError.because(second, f"it determines {flag_name(first)}; give only one of the two")
        self.values["from_spaces"] = tuple(name for name in self.values["from_spaces"] if name not in values)
