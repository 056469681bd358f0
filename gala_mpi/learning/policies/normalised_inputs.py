"""The normalisation of observations within a trained policy, by statistics that no longer change."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt
import torch

from gala_mpi.envs.spaces import Observations
from gala_mpi.learning.policies.inputs import Inputs
from gala_mpi.learning.policies.normalisation import FARTHEST
from gala_mpi.learning.policies.running_statistics import RunningStatistics


class NormalisedInputs(Inputs):
    """The inputs of a trained policy, which normalises observations by statistics that no longer change."""

    def __init__(
        self,
        observations: Observations,
        moments: npt.NDArray[np.float64],
        floor: str = "absolute",
        *,
        as_numbers: bool = False,
    ) -> None:
        super().__init__(observations, as_numbers=as_numbers)
        columns = observations.numbers
        size = math.prod(observations.shape)
        # Of the return there may be statistics as well.
        statistics = RunningStatistics(moments[:, : len(columns)], floor)
        mean = np.zeros(size)
        factor = np.ones(size, np.float32)
        farthest = np.full(size, np.inf, np.float32)
        mean[columns] = statistics.mean
        factor[columns] = ~statistics.constant / statistics.deviation
        farthest[columns] = FARTHEST
        self.scaling = np.array([mean, factor, farthest])
        """Of each value, (3, n): what is subtracted, the factor, and the bound on the result."""
        self._mean, self._factor, self._farthest = map(torch.from_numpy, (mean, factor, farthest))

    def of(self, observations: torch.Tensor) -> torch.Tensor:
        """Return the inputs for observations (N, ...) as the environment gives them, in float32."""
        apart = (observations.flatten(1).to(torch.float64) - self._mean).to(torch.float32)
        return super().of(torch.clamp(apart * self._factor, -self._farthest, self._farthest))
