"""An open-loop prediction of steps that the model has not seen, for the report. Local."""

from __future__ import annotations

import numpy as np
import torch

from gala_mpi.envs.spaces import Array, Observations
from gala_mpi.learning.algorithms.base import Prediction
from gala_mpi.learning.algorithms.model_based.evidence import Evidence
from gala_mpi.learning.algorithms.model_based.experience import Experience
from gala_mpi.learning.algorithms.model_based.fitting import Fit
from gala_mpi.learning.algorithms.model_based.world import features_of
from gala_mpi.signals import Signal

# Of more sensors, so many are taken at even distances.
MOST_SENSORS = 11


@torch.no_grad()
def predict(
    fit: Fit, evidence: Evidence, unseen: Experience, rows: Array, observations: Observations
) -> Prediction | None:
    """Play the real actions of the longest path of `unseen`, which was made of `rows` (n,), from its first window.

    Call it before `evidence` has tested them, so that the model is the one that the policy has learned in. A
    termination is left out, as what follows it may be junk. Returns None if no other step is there.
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
    shown = np.linspace(0, sensors - 1, min(sensors, MOST_SENSORS)).round().astype(int)
    return Prediction(
        signals=(*map(observations.signal, shown.tolist()), Signal("reward")),
        real=np.column_stack([steps["next_observation"][:, shown], steps["reward"]]),
        predicted=np.column_stack([predicted[:, shown], rewards * unseen.units.reward]),
        deviations=np.append(unseen.units.scales[shown], unseen.units.reward),
        fitted_steps=len(fit.experience),
        horizon=evidence.horizon,
    )


def _open_loop(fit: Fit, evidence: Evidence, window: torch.Tensor, actions: torch.Tensor) -> tuple[Array, Array]:
    """Return the changes (T, D) and the rewards (T,) that follow a window (W,) under actions (T, A)."""
    plant = fit.plant.with_flexibility(evidence.plant_flexibility)
    features = []
    for action in actions:
        change = plant.change(window, action)
        features.append(features_of(window, action, change))
        window = plant.shift(window, action, change)
    steps = torch.stack(features)
    rewards, _ = fit.reward.with_flexibility(evidence.reward_flexibility).of(steps)
    return steps[:, -plant.layout.observation_size :].numpy(), rewards.numpy()
