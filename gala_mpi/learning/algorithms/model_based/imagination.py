"""Where the policy learns: in as much of a fit as the evidence supports, with the caution that it asks for."""

from __future__ import annotations

import math

import numpy as np
import torch

from gala_mpi.learning.algorithms.model_based.evidence import Evidence
from gala_mpi.learning.algorithms.model_based.experience import Experience
from gala_mpi.learning.algorithms.model_based.fitting import Fit, known_changes
from gala_mpi.learning.algorithms.model_based.gradients import ROWS, ModelAutograd
from gala_mpi.learning.algorithms.model_based.heuristics import HEURISTICS
from gala_mpi.learning.algorithms.model_based.losses import Objective, Starts
from gala_mpi.learning.algorithms.model_based.mismatch import Mismatches
from gala_mpi.learning.algorithms.model_based.networks import Actor
from gala_mpi.learning.algorithms.model_based.world import RewardModel

# Straying begins this share of the sensors' range beyond it.
MARGIN = 0.1
# Sensors count as unusual at terminations if they are so by this many standard errors.
SIGNIFICANCE = 2.0
# In steps. It keeps the value of going on finite at a discount of 1.
LONGEST_LIFE = 100
TINY = 1e-9


class Imagination:
    """Runs a policy in as much of a fit as the evidence supports, with the caution that it asks for.

    Rollouts begin at real windows, and have the model's real errors as disturbances.
    """

    @torch.no_grad()
    def __init__(self, fit: Fit, evidence: Evidence, gamma: float, mismatches: Mismatches | None = None) -> None:
        experience = fit.experience
        self._mismatches = mismatches
        self._experience = experience
        self._paths = experience.paths[: evidence.horizon]
        self._on_path = experience.on_path[: evidence.horizon]
        self._steps = min(evidence.horizon, HEURISTICS.extrapolation * len(self._paths))
        self._plant = fit.plant.with_flexibility(evidence.plant_flexibility)
        self._reward = fit.reward.with_flexibility(evidence.reward_flexibility)
        predicted = self._plant.change(experience.windows, experience.actions)
        self._errors = HEURISTICS.disturbance * _noise_in(known_changes(experience, self._plant) - predicted)

        sensors = self._plant.layout.observation_columns
        lowest, highest = _safe_range(experience, sensors)
        self._objective = Objective(
            lowest=lowest,
            highest=highest,
            gamma=gamma,
            effort=HEURISTICS.effort * evidence.doubt,
            roughness=HEURISTICS.roughness * evidence.doubt,
            straying=HEURISTICS.straying,
            peril=HEURISTICS.peril * _peril(experience, sensors, self._reward, gamma),
            saturation=HEURISTICS.saturation,
            evenness=HEURISTICS.evenness,
        )

    def differentiate(self, actor: Actor, gradients: ModelAutograd, generator: np.random.Generator) -> float:
        """Write the actor's gradient for ROWS rollouts, and return its loss."""
        experience = self._experience
        starts = experience.draw(generator, ROWS)
        # Beyond the end of its real path, a rollout gets the errors of other steps.
        sources = experience.draw(generator, self._steps * ROWS).view(-1, ROWS)
        within_paths = sources[: len(self._paths)]
        within_paths[:] = torch.where(self._on_path[:, starts], self._paths[:, starts], within_paths)
        batch = Starts(experience.windows[starts], self._errors[sources])
        mismatch = self._mismatches.draw(starts, self._steps, generator) if self._mismatches else None
        loss = gradients.of_policy(self._plant, self._reward, actor, self._objective, batch, mismatch=mismatch)
        if math.isfinite(loss) and not actor.network.grad.isfinite().all():
            # Through a chaotic model a gradient can outgrow float32. It would have no meaningful direction anyway.
            actor.network.grad.zero_()
        return loss


def _noise_in(errors: torch.Tensor) -> torch.Tensor:
    """Return the errors (n, D) without their outliers and their mean."""
    limits = HEURISTICS.error_limit * errors.abs().median(0).values
    clipped = errors.clamp(-limits, limits)
    return clipped - clipped.mean(0)


def _safe_range(experience: Experience, sensors: slice) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the range (D,) of the sensors, with a margin. Steps shortly before a termination count only if all are."""
    is_safe = ~experience.terminated[experience.paths[: HEURISTICS.doomed_steps]].any(0)
    windows = experience.windows[is_safe] if is_safe.any() else experience.windows
    lowest, highest = windows[:, sensors].aminmax(dim=0)
    margin = MARGIN * (highest - lowest)
    return lowest - margin, highest + margin


def _peril(experience: Experience, sensors: slice, reward: RewardModel, gamma: float) -> float:
    """Return the slope of what terminations forfeit over the sensors' mean square, by least squares.

    It is 0 if a termination pays, or comes in usual states too, as a time limit does.
    """
    ended = experience.terminated
    if not ended.any() or ended.all():
        return 0.0
    squares = experience.windows[:, sensors].square().mean(1)
    standard_error = squares.std() / ended.sum().sqrt()
    excess = squares[ended].mean() - squares.mean() - SIGNIFICANCE * standard_error
    slope = ended.float().mean() * excess.relu() / (squares.var() + TINY)
    usual_reward = experience.ordinary_rewards.mean()
    forfeited = usual_reward / max(1 - gamma, 1 / LONGEST_LIFE) - reward.extra(usual_reward)
    return float(slope * forfeited.relu())
