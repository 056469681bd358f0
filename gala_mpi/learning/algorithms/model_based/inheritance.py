"""--init-from: the model keeps the transitions of the trained run, while they help it to predict this one's.

A model's least squares and units follow from its data, so its networks alone would carry little. But the environment
may differ. So each step of this run displaces an inherited one, and half of those are dropped whenever a model without
them has predicted unseen steps better.
"""

from __future__ import annotations

import copy

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.model_based.evidence import Evidence
from gala_mpi.learning.algorithms.model_based.experience import Experience
from gala_mpi.learning.algorithms.model_based.fitting import Fit
from gala_mpi.learning.algorithms.off_policy.replay import ReplayBuffer


class Inheritance:
    """Keeps the transitions (n,) of the run of --init-from, while they help the model to predict this run's.

    A model's least squares and units follow from its data, so its networks alone would carry little. But the
    environment may differ. So each step of this run displaces the oldest inherited one, and half of those are dropped
    whenever a model without them has predicted unseen steps better.
    """

    def __init__(self, rows: Array) -> None:
        replay = ReplayBuffer(rows.dtype, len(rows))
        replay.add(rows)
        self._rows, self._successors = replay.newest(len(rows))
        self._most = np.array([len(rows)])
        self.rival: Fit | None = None
        """The fit to this run's transitions alone, in the units of the model in use."""

    def state(self) -> dict[str, Array]:
        """Return a live array for checkpoints."""
        return {"inherited_transitions": self._most}

    def before(self, rows: Array, successors: Array) -> tuple[Array, Array]:
        """Return the kept transitions followed by this run's, with their successors, as `ReplayBuffer.newest` does."""
        count = max(min(int(self._most[0]), len(self._rows) - len(rows)), 0)
        first = len(self._rows) - count
        joined = np.concatenate([self._rows[first:], rows])
        return joined, np.concatenate([self._successors[first:] - first, successors + count])

    def judge(self, fit: Fit, evidence: Evidence, unseen: Experience) -> None:
        """Compare the model in use with the simple part of its rival, on steps that neither has seen."""
        if self.rival is not None and _error(self.rival, Evidence(), unseen) < _error(fit, evidence, unseen):
            self._most[0] = (len(fit.experience) - len(self.rival.experience)) // 2


def _error(fit: Fit, evidence: Evidence, unseen: Experience) -> float:
    """Return the errors of one test, at the flexibilities that the evidence has chosen."""
    trial = copy.deepcopy(evidence)
    trial.sums[:] = 0
    trial.test(fit.plant, fit.reward, unseen)
    metrics = trial.metrics()
    return metrics["sensor_error"] + metrics["reward_error"]
