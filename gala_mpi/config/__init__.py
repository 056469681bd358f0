"""The settings of a run: their types and ranges, spellings, presets and files."""

from gala_mpi.config.sections import (
    NETWORKS,
    EnvironmentConfig,
    ExchangeConfig,
    LearnerConfig,
    PolicyConfig,
    RecordConfig,
    Repeated,
    RunConfig,
    TrainConfig,
)
from gala_mpi.errors import ConfigError

__all__ = [
    "ConfigError",
    "EnvironmentConfig",
    "ExchangeConfig",
    "LearnerConfig",
    "NETWORKS",
    "PolicyConfig",
    "RecordConfig",
    "Repeated",
    "RunConfig",
    "TrainConfig",
]
