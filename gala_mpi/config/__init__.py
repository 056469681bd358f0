"""The settings of a run: their types and ranges, spellings, presets and files."""

from gala_mpi.config.environment import EnvironmentConfig
from gala_mpi.config.exchange import ExchangeConfig
from gala_mpi.config.learner import LearnerConfig
from gala_mpi.config.marks import Repeated
from gala_mpi.config.policy import NETWORKS, PolicyConfig
from gala_mpi.config.record import RecordConfig
from gala_mpi.config.run import RunConfig
from gala_mpi.config.sections import TrainConfig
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
