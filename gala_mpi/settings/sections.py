"""The configuration of a training run: frozen dataclasses, checked once where they are made.

The command line, the presets and the run's own record are all this one structure. A value that is not
allowed raises ConfigError, whose text is the one line a user sees.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from gala_mpi.legacy.positional import takes_released_orders
from gala_mpi.settings.algorithms import ALGORITHMS, spec_for
from gala_mpi.settings.environment import EnvironmentConfig
from gala_mpi.settings.exchange import ExchangeConfig
from gala_mpi.settings.learner import LearnerConfig
from gala_mpi.settings.policy import PolicyConfig
from gala_mpi.settings.record import RecordConfig
from gala_mpi.settings.run import RunConfig

# A rank's settings, and those of the job that determine them if set.
DERIVED_FROM = {"simulators": "total_simulators", "rollout_steps": "batch_steps"}


@takes_released_orders
@dataclass(frozen=True)
class TrainConfig:
    """Everything that fixes a run."""

    run: RunConfig = field(default_factory=RunConfig)
    environment: EnvironmentConfig = field(default_factory=EnvironmentConfig)
    policy: PolicyConfig = field(default_factory=PolicyConfig)
    learner: LearnerConfig = field(default_factory=LearnerConfig)
    exchange: ExchangeConfig = field(default_factory=ExchangeConfig)
    record: RecordConfig = field(default_factory=RecordConfig)

    def __post_init__(self) -> None:
        sized = self.learner.batch_steps is None and self.environment.total_simulators is None
        # An unknown name is refused with the other types and choices, when the settings are resolved.
        if sized and self.learner.algorithm in ALGORITHMS:
            self.check_minibatches()

    def check_minibatches(self) -> None:
        """Raise ConfigError if the algorithm cannot take a rank's settings, which must have been derived."""
        spec_for(self.learner.algorithm).check(self)

    @property
    def code(self) -> list[tuple[str, str]]:
        """Options, with their values, that name code of the user's."""
        network = self.policy.network
        return [*self.environment.code, *([("--network", network)] if ":" in network else [])]

    def sharing(self, ranks: int) -> int:
        """How many of so many learning ranks share one batch, and learn one policy."""
        return 1 if self.exchange.exchange == "none" else ranks

    def interleaves(self, ranks: int) -> bool:
        """Whether so many learning ranks take their optimiser steps, and mix, within the rollout."""
        gossips = self.exchange.exchange == "gossip" and ranks > 1
        return gossips and spec_for(self.learner.algorithm).interleaves(vars(self.learner))

    def relays(self, ranks: int) -> bool:
        """Whether they relay their gradients too, unless they compute on GPUs."""
        suits = self.exchange.topology == "auto" and self.learner.learning_rate_scaling in ("ranks", "none")
        suits = suits and "relay_gradients" in spec_for(self.learner.algorithm).settings
        return self.learner.relay_gradients and suits and self.interleaves(ranks)

    @property
    def imagines_disturbances(self) -> bool:
        """Whether --disturb acts on the rollouts in the learner's model, and not on real episodes."""
        return self.environment.disturb and spec_for(self.learner.algorithm).imagines_disturbances(self.environment)

    def as_played(self) -> TrainConfig:
        """The settings of the real episodes, which lack --disturb if that is imagined."""
        if not self.imagines_disturbances:
            return self
        return replace(self, environment=replace(self.environment, disturb=False))

    def as_dict(self) -> dict[str, dict[str, Any]]:
        """The sections as plain JSON values."""
        plain = {
            section: {name.rstrip("_"): value for name, value in vars(values).items()}
            for section, values in vars(self).items()
        }
        for section, name in (("record", "out"), ("run", "resume"), ("run", "init_from")):
            path = plain[section][name]
            plain[section][name] = None if path is None else str(path)
        return plain
