"""The settings of a run: their declaration, presets, and the path from flags to a configuration."""

from gala_mpi.settings.config import TrainConfig
from gala_mpi.settings.environment import EnvironmentConfig
from gala_mpi.settings.learner import LearnerConfig
from gala_mpi.settings.schema import Repeated
from gala_mpi.settings.sections import ExchangeConfig, PolicyConfig, RecordConfig, RunConfig

__all__ = [
    "EnvironmentConfig",
    "ExchangeConfig",
    "LearnerConfig",
    "PolicyConfig",
    "RecordConfig",
    "Repeated",
    "RunConfig",
    "TrainConfig",
]
