"""The configuration of a training run. Flags, keywords, presets and a run's own record all give this structure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.sections import Sections


@dataclass(frozen=True, kw_only=True)
class TrainConfig(Sections):
    """All settings of a run, in the sections run, environment, policy, learner, exchange and record."""

    def __post_init__(self) -> None:
        spec_for(self.learner.algorithm)

    def interleaves(self, ranks: int) -> bool:
        """Return whether the learning `ranks` take their optimiser steps, and mix, within the rollout."""
        gossips = self.exchange.exchange == "gossip" and ranks > 1
        return gossips and spec_for(self.learner.algorithm).interleaves(vars(self.learner))

    def relays(self, ranks: int) -> bool:
        """Return whether the learning `ranks` relay their gradients, unless they compute on GPUs."""
        return self.learner.relay_gradients and spec_for(self.learner.algorithm).can_relay(self, ranks)

    @property
    def imagines_disturbances(self) -> bool:
        """Whether --disturb acts on the rollouts in the learner's model, and not on real episodes."""
        return self.environment.disturb and spec_for(self.learner.algorithm).imagines_disturbances(self.environment)

    def as_played(self) -> TrainConfig:
        """Return the settings of the real episodes, which lack --disturb if that is imagined."""
        if not self.imagines_disturbances:
            return self
        return replace(self, environment=replace(self.environment, disturb=False))
