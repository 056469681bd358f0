"""An optimiser's step on the clipped gradient: by kernels on a CPU, and as a CUDA graph on a GPU."""

from __future__ import annotations

import copy
import math
from functools import cached_property

import torch

from gala_mpi import _learning
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.optimisers import Optimiser
from gala_mpi.learning.rollout.cuda_graph import CudaGraph
from gala_mpi.learning.rollout.engine import Scalar, Terms


def norms(grad_norm: Scalar, data: torch.Tensor, before: torch.Tensor | None) -> Terms:
    """Return the metrics of a step. They include the norm of the change if the parameters `before` it are given."""
    metrics = {"grad_norm": grad_norm}
    return metrics if before is None else metrics | {"update_norm": torch.linalg.vector_norm(data - before)}


class Descent:
    """Steps an optimiser, and first scales a gradient down to `max_norm` if it is longer.

    With `graphs` the step is a CUDA graph. That is the default wherever the device is no CPU.
    """

    def __init__(self, optimiser: Optimiser, max_norm: float, graphs: bool | None = None) -> None:
        self._optimiser = optimiser
        self._max_norm = max_norm
        self.graphs = not optimiser.data.is_cpu if graphs is None else graphs

    def step(self, learning_rate: float, measure: bool = False) -> Terms:
        """Take a step, and return its `norms`. A graph always measures, and overwrites its results the next time."""
        if self.graphs:
            self._rate.fill_(learning_rate)
            return self._graph.replay()
        data = self._optimiser.data
        grad = self._optimiser.grad
        grad_norm = math.sqrt(_learning.squared_norm(self._grad))
        if grad_norm + 1e-6 > 0.99 * self._max_norm:
            # Far slower on a small network. But its rounding enters the step, and so the result that a seed gives.
            grad_norm = torch.linalg.vector_norm(grad).item()
        if math.isinf(grad_norm):
            # Squares are beyond float32 long before the gradient is. The scale would be zero, and nothing learned.
            grad_norm = torch.linalg.vector_norm(grad, dtype=torch.float64).item()
        before = data.clone() if measure else None
        # A norm that is not a number makes all of them so: the failure is never partial.
        self._optimiser.step(min(self._max_norm / (grad_norm + 1e-6), 1.0), learning_rate)
        return norms(grad_norm, data, before)

    @cached_property
    def _grad(self) -> Array:
        return self._optimiser.grad.numpy()

    @cached_property
    def _rate(self) -> torch.Tensor:
        return torch.zeros((), device=self._optimiser.data.device)

    @cached_property
    def _graph(self) -> CudaGraph[Terms]:
        return CudaGraph(
            lambda: self._whole_step(self._optimiser),
            rehearsal=lambda: self._whole_step(copy.deepcopy(self._optimiser)),
        )

    def _whole_step(self, optimiser: Optimiser) -> Terms:
        # Squares may be beyond float32.
        grad_norm = torch.linalg.vector_norm(optimiser.grad, dtype=torch.float64)
        before = optimiser.data.clone()
        optimiser.step_in_graph((self._max_norm / (grad_norm + 1e-6)).clamp(max=1), self._rate)
        return norms(grad_norm, optimiser.data, before)
