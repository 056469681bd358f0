"""The sections of a run's settings, as one frozen structure. A value out of range raises ConfigError."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gala_mpi.settings.environment import EnvironmentConfig
from gala_mpi.settings.exchange import ExchangeConfig
from gala_mpi.settings.learner import LearnerConfig
from gala_mpi.settings.policy import PolicyConfig
from gala_mpi.settings.record import RecordConfig
from gala_mpi.settings.run import RunConfig

# A rank's settings, and those of the job that determine them if set.
DERIVED_FROM = {"simulators": "total_simulators", "rollout_steps": "batch_steps"}


@dataclass(frozen=True, kw_only=True)
class Sections:
    """The settings of a run. `TrainConfig` adds the queries that depend on the algorithm."""

    run: RunConfig = field(default_factory=RunConfig)
    environment: EnvironmentConfig = field(default_factory=EnvironmentConfig)
    policy: PolicyConfig = field(default_factory=PolicyConfig)
    learner: LearnerConfig = field(default_factory=LearnerConfig)
    exchange: ExchangeConfig = field(default_factory=ExchangeConfig)
    record: RecordConfig = field(default_factory=RecordConfig)

    @property
    def code(self) -> list[tuple[str, str]]:
        """The options that name the user's own code, with their values."""
        network = self.policy.network
        return [*self.environment.code, *([("--network", network)] if ":" in network else [])]

    def sharing(self, ranks: int) -> int:
        """Return how many of the learning `ranks` share one batch, and learn one policy."""
        return 1 if self.exchange.exchange == "none" else ranks

    def as_dict(self) -> dict[str, dict[str, Any]]:
        """Return the sections as plain JSON values."""
        return {
            title: {
                name.rstrip("_"): str(value) if isinstance(value, Path) else value
                for name, value in vars(section).items()
            }
            for title, section in vars(self).items()
        }
