"""Fits a rank's model to its experience: the simple parts at once, and the networks step by step."""

from __future__ import annotations

import numpy as np
import torch

from gala_mpi.control.history import HistoryLayout
from gala_mpi.learning.algorithms.descent import Descent
from gala_mpi.learning.algorithms.model_based.costs import best_and_shortfall, choose_terms, fit_costs, fit_hazard
from gala_mpi.learning.algorithms.model_based.experience import Experience, tensor
from gala_mpi.learning.algorithms.model_based.formula import RewardFormula
from gala_mpi.learning.algorithms.model_based.gradients import ROWS, ModelAutograd
from gala_mpi.learning.algorithms.model_based.heuristics import HEURISTICS
from gala_mpi.learning.algorithms.model_based.losses import Outcomes, Stretches
from gala_mpi.learning.algorithms.model_based.networks import Network
from gala_mpi.learning.algorithms.model_based.regression import ridge
from gala_mpi.learning.algorithms.model_based.world import Dynamics, RewardModel, step_features
from gala_mpi.learning.algorithms.optimisers import Adam
from gala_mpi.settings import LearnerConfig

# A network's outputs count in units of what the simple part leaves, but at least of this.
LEAST_GAIN = 0.01
# Imagined rewards may exceed the best real one by this share of the typical shortfall.
REWARD_HEADROOM = 0.5
HIDDEN = 64, 64
WEIGHT_DECAY = 0.02
ADAM = LearnerConfig(adam_beta2=0.99, adam_epsilon=1e-8)
MAX_GRAD_NORM = 1.0


class TrainedNetwork:
    """A network of the model with its optimiser. No other rank sees it."""

    def __init__(self, inputs: int, outputs: int, generator: torch.Generator) -> None:
        self.network = Network.smooth([inputs, *HIDDEN, outputs], generator)
        self._descent = Descent(Adam(self.network.data, self.network.grad, ADAM), MAX_GRAD_NORM)

    def descend(self, rate: float) -> None:
        """Take a step of Adam with decoupled weight decay."""
        self.network.data.mul_(1 - rate * WEIGHT_DECAY)
        self._descent.step(rate)


class Networks:
    """The networks of the `plant` and of the `reward`. They last, while each new `Fit` replaces the one before."""

    def __init__(self, layout: HistoryLayout, generator: torch.Generator) -> None:
        self.layout = layout
        inputs = layout.size + layout.action_size
        self.plant = TrainedNetwork(inputs, layout.observation_size, generator)
        self.reward = TrainedNetwork(inputs + layout.observation_size, 1, generator)


class Fit:
    """The `plant` and the `reward` that fit this `experience`, with the whole of their networks."""

    def __init__(self, experience: Experience, networks: Networks, formula: RewardFormula | None = None) -> None:
        self.experience = experience
        self._networks = networks
        self.plant = _fit_plant(experience, networks)
        features = step_features(experience.windows, experience.actions, known_changes(experience, self.plant))
        unexplained = formula.rest(experience, features) if formula else experience
        self.reward, corrections = _fit_reward(unexplained, self.plant, features, networks.reward.network)
        if formula:
            self.reward = formula.completed(self.reward, experience, _headroom(experience))
        self._outcomes = Outcomes(features, corrections)

        self._paths = experience.paths[: HEURISTICS.fitted_steps]
        is_known = experience.on_path[: len(self._paths)] & ~experience.terminated[self._paths]
        # Errors add up like a random walk.
        self._weights = is_known / torch.arange(1, len(self._paths) + 1).sqrt()[:, None]

    def train(self, gradients: ModelAutograd, generator: np.random.Generator, rate: float) -> None:
        """Take a gradient step of both networks."""
        experience = self.experience
        starts = torch.from_numpy(generator.integers(len(experience), size=ROWS))
        paths = self._paths[:, starts]
        actions = experience.actions[paths]
        stretches = Stretches(experience.windows[starts], actions, experience.changes[paths], self._weights[:, starts])
        gradients.of_plant(self.plant, stretches)
        self._networks.plant.descend(rate)
        gradients.of_reward(self.reward.network, Outcomes(*(column[starts] for column in self._outcomes)))
        self._networks.reward.descend(rate)


@torch.no_grad()
def known_changes(experience: Experience, plant: Dynamics) -> torch.Tensor:
    """Return the sensors' changes (n, D). At a termination the model's stand in, as the real ones may be junk."""
    changes = experience.changes.clone()
    ended = experience.terminated
    changes[ended] = plant.change(experience.windows[ended], experience.actions[ended])
    return changes


def _fit_plant(experience: Experience, networks: Networks) -> Dynamics:
    ordinary = ~experience.terminated
    inputs = torch.cat([experience.windows, experience.actions], 1)[ordinary]
    changes = experience.changes[ordinary]
    weight, bias = ridge(inputs, changes)
    # The network must not let a sensor drift that has never moved, such as a set point.
    gains = _gains(changes - inputs @ weight.T - bias) * changes.any(0)
    units = experience.units
    ratios = tensor(units.change / units.scales[networks.layout.observation_columns])
    return Dynamics(networks.layout, networks.plant.network, weight, bias, gains, ratios)


def _fit_reward(
    experience: Experience, plant: Dynamics, features: torch.Tensor, network: Network
) -> tuple[RewardModel, torch.Tensor]:
    """Return the model, and the corrections (n,) that its network should give."""
    terminated = experience.terminated
    mixing, corners = choose_terms(experience, plant, features)
    terms = features @ mixing.T
    simple, final = fit_costs(terms, corners, experience)
    hazard = fit_hazard(terms, plant.layout.observation_size, terminated)
    rewards = experience.rewards - final * terminated
    residuals = rewards - simple.of(terms)
    gain = float(_gains(residuals))
    highest = float(rewards.max()) + _headroom(experience)
    return RewardModel(network, mixing, simple, hazard, gain, highest, final, bool(terminated.any())), residuals / gain


def _headroom(experience: Experience) -> float:
    _, typical_shortfall = best_and_shortfall(experience)
    return REWARD_HEADROOM * typical_shortfall


def _gains(residuals: torch.Tensor) -> torch.Tensor:
    return (residuals.square().sum(0) / max(len(residuals), 1)).sqrt().clamp(min=LEAST_GAIN)
