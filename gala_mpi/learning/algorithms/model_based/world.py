"""The model: of the plant, and of its reward. Each is a simple function plus a share of a network.

All values are in the model's `experience.Units`. There are D sensors and A actuators, and a window has W numbers.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gala_mpi.control.history import HistoryLayout
from gala_mpi.learning.algorithms.model_based.networks import Network
from gala_mpi.learning.algorithms.model_based.program import RewardProgram

# It keeps a rollout of an unstable model finite.
LARGEST_CHANGE = 30.0


class Dynamics(NamedTuple):
    """Predicts the sensors' change as a linear map plus `gains` (D,) times a network, both of the window and action.

    `weight` is (D, W + A). `ratios` (D,) turn a change into the unit of its sensor.
    """

    layout: HistoryLayout
    network: Network
    weight: torch.Tensor
    bias: torch.Tensor
    gains: torch.Tensor
    ratios: torch.Tensor

    def change(self, windows: torch.Tensor, actions: torch.Tensor) -> torch.Tensor:
        """Return the change (..., D) that follows windows (..., W) and actions (..., A)."""
        inputs = torch.cat([windows, actions], -1)
        change = inputs @ self.weight.T + self.bias + self.gains * self.network(inputs)
        return change.clamp(-LARGEST_CHANGE, LARGEST_CHANGE)

    def sensors_after(self, windows: torch.Tensor, changes: torch.Tensor) -> torch.Tensor:
        """Return the sensors (..., D) after these changes."""
        return windows[..., self.layout.observation_columns] + self.ratios * changes

    def shift(self, windows: torch.Tensor, actions: torch.Tensor, changes: torch.Tensor) -> torch.Tensor:
        """Return the windows one step later, as `HistoryLayout.advance` does."""
        recent_changes = _pushed(changes, windows[..., self.layout.change_columns])
        recent_actions = _pushed(actions, windows[..., self.layout.action_columns])
        return torch.cat([self.sensors_after(windows, changes), recent_changes, recent_actions], -1)

    def with_flexibility(self, share: float | torch.Tensor) -> Dynamics:
        """Return the model with only this share of its network."""
        return self._replace(gains=share * self.gains)


def _pushed(newest: torch.Tensor, older: torch.Tensor) -> torch.Tensor:
    return torch.cat([newest, older], -1)[..., : older.shape[-1]]


def step_features(windows: torch.Tensor, actions: torch.Tensor, changes: torch.Tensor) -> torch.Tensor:
    """Return all that a reward may depend on, (..., W + A + D)."""
    return torch.cat([windows, actions, changes], -1)


class CostCurves(NamedTuple):
    """A sum over K terms, each in a parabola and with a kink at its corner. The tensors are (K,)."""

    slopes: torch.Tensor
    curvatures: torch.Tensor
    kinks: torch.Tensor
    corners: torch.Tensor
    bias: float

    def of(self, terms: torch.Tensor) -> torch.Tensor:
        """Return the sums (...) for terms (..., K)."""
        parabolas = terms * (self.slopes + self.curvatures * terms)
        return (parabolas + self.kinks * (terms - self.corners).abs()).sum(-1) + self.bias


class RewardModel(NamedTuple):
    """Predicts a step's reward as `simple` curves plus `gain` times a network, and at most as `highest`.

    `mixing` (K, W + A + D) makes the curves' terms of a step's features. If the plant `terminates`, `hazard` gives the
    logit of that, and such a step earns `final` too, and loses the share `forfeit` of its ordinary reward.
    A `program` adds what a formula says of the reward.
    """

    network: Network
    mixing: torch.Tensor
    simple: CostCurves
    hazard: CostCurves
    gain: float
    highest: float
    final: float
    terminates: bool
    program: RewardProgram | None = None
    forfeit: float = 0.0

    def of(self, features: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the rewards (...) of steps without `final`, and the probabilities (...) of a termination."""
        terms = features @ self.mixing.T
        rewards = self.simple.of(terms) + self.gain * self.network(features)[..., 0]
        if self.program is not None:
            rewards = rewards + self.program.of(features)
        return rewards.clamp(max=self.highest), self.terminates * self.hazard.of(terms).sigmoid()

    def extra(self, rewards: torch.Tensor) -> torch.Tensor:
        """Return what a termination adds to these ordinary rewards (...)."""
        return self.final - self.forfeit * rewards

    def with_flexibility(self, share: float) -> RewardModel:
        """Return the model with only this share of its network's correction."""
        return self._replace(gain=share * self.gain)
