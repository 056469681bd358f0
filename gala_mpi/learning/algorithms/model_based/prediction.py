"""An open-loop prediction of steps that the model has not seen, for the report."""

from __future__ import annotations

import numpy as np
import torch

from gala_mpi.envs.spaces import Array, Observations
from gala_mpi.learning.algorithms.base import Prediction
from gala_mpi.learning.algorithms.model_based.evidence import Evidence
from gala_mpi.learning.algorithms.model_based.experience import Experience
from gala_mpi.learning.algorithms.model_based.fitting import Fit
from gala_mpi.learning.algorithms.model_based.world import step_features
from gala_mpi.signals import Signal

# Of more sensors, this many are taken at even distances.
MOST_SENSORS = 11


@torch.no_grad()
def predict(
    fit: Fit, evidence: Evidence, unseen: Experience, rows: Array, observations: Observations
) -> Prediction | None:
    """Predict the longest path of unseen steps in an open loop, from its first window and its real actions.

    A termination is left out, as what follows it may be junk. The result is None if no other step is there.

    Args:
        fit: The model.
        evidence: Its tests. They must not include these steps yet, so that the model is the one that the policy has
            learned in.
        unseen: The steps in the model's units.
        rows: The same transitions (n,) as the replay has them.
        observations: The source of the sensors' names.
    """
    is_known = unseen.on_path & ~unseen.terminated[unseen.paths]
    start = is_known.sum(0).argmax()
    path = unseen.paths[is_known[:, start], start]
    if not len(path):
        return None
    changes, rewards = _open_loop(fit, evidence, unseen.windows[path[0]], unseen.actions[path])
    sensors = changes.shape[1]
    steps = rows[path.numpy()]
    first = steps["observation"][0, :sensors].astype(np.float64)
    predicted = first + (changes * unseen.units.change).cumsum(0)
    columns = np.linspace(0, sensors - 1, min(sensors, MOST_SENSORS)).round().astype(int)
    return Prediction(
        signals=(*map(observations.signal, columns.tolist()), Signal("reward")),
        real=np.column_stack([steps["next_observation"][:, columns], steps["reward"]]),
        predicted=np.column_stack([predicted[:, columns], rewards * unseen.units.reward]),
        deviations=np.append(unseen.units.scales[columns], unseen.units.reward),
        fitted_steps=len(fit.experience),
        horizon=evidence.horizon,
    )


def _open_loop(fit: Fit, evidence: Evidence, window: torch.Tensor, actions: torch.Tensor) -> tuple[Array, Array]:
    """Return the changes (T, D) and the rewards (T,) that follow a window (W,) under actions (T, A)."""
    plant = fit.plant.with_flexibility(evidence.plant_flexibility)
    features = []
    for action in actions:
        change = plant.change(window, action)
        features.append(step_features(window, action, change))
        window = plant.shift(window, action, change)
    steps = torch.stack(features)
    rewards, _ = fit.reward.with_flexibility(evidence.reward_flexibility).of(steps)
    return steps[:, -plant.layout.observation_size :].numpy(), rewards.numpy()
