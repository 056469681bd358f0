"""Optimisers: how the gradient changes the parameters. Each is a class in OPTIMISERS, by its name in the settings.

A step has two forms, which agree to rounding: one pass in C on a CPU, and operations on tensors for a CUDA graph. What
an optimiser remembers from step to step is in `state` and `steps` alone, so a checkpoint with both loses nothing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import cached_property
from typing import ClassVar, TypeVar

import torch

from gala_mpi import _learning
from gala_mpi.envs.spaces import Array
from gala_mpi.settings import LearnerConfig

Number = TypeVar("Number", float, torch.Tensor)
# The running means of a unit that gets no gradient sink to denormal numbers, where rounding keeps them for ever.
# Intel's processors are many times slower with those.
FLUSH_EVERY = 128
TINY = 1e-25
# In float32, this share of a number changes nothing when it is added.
ROUNDED_AWAY = 2.0**-25


class Optimiser(ABC):
    """Changes the parameters `data` by their gradient `grad`, which stays as it is. Both are float32 tensors (n,)."""

    beginning: ClassVar[Mapping[str, float]]
    """The name of each state, and the value that all of it has before the first step."""

    def __init__(self, data: torch.Tensor, grad: torch.Tensor, config: LearnerConfig) -> None:
        self.data = data
        self.grad = grad
        self._config = config
        self.state = {name: torch.full_like(data, value) for name, value in self.beginning.items()}
        """Tensors (n,) by name."""
        self.steps = torch.zeros((), dtype=torch.int64, device=data.device)
        """Steps since the beginning. A tensor, as a CUDA graph counts them itself."""
        self._groups = [(slice(None), 1.0)]
        self._factors: torch.Tensor | float = 1.0

    def scale_rate(self, part: slice, factor: float) -> None:
        """Multiply the learning rate of one range of the parameters. Call it before the first step."""
        self._groups = [(slice(part.start), 1.0), (part, factor), (slice(part.stop, None), 1.0)]
        self._factors = torch.ones_like(self.data)
        self._factors[part] = factor

    @cached_property
    def _arrays(self) -> list[tuple[list[Array], float]]:
        """The parameters, gradient and state of each range, and its factor. Making them costs a small step."""
        tensors = self.data, self.grad, *self.state.values()
        return [([tensor.numpy()[part] for tensor in tensors], factor) for part, factor in self._groups]

    @cached_property
    def _steps(self) -> memoryview:
        return self.steps.view(1).numpy().data

    def reset(self) -> None:
        """Reset the state, as after parameters that were not finite."""
        for name, value in self.beginning.items():
            self.state[name].fill_(value)
        self.steps.zero_()

    def step(self, scale: float, learning_rate: float) -> None:
        """Take one step on `scale` times the gradient, on a CPU."""
        self._steps[0] += 1
        self._step(scale, learning_rate)
        if self._steps[0] % FLUSH_EVERY == 0:
            self._flush_to_zero()

    def _flush_to_zero(self) -> None:
        # A mean square may go only if its root is nothing beside epsilon: else the next step would be huge.
        epsilon = min(self._config.adam_epsilon, self._config.rmsprop_epsilon)
        for values in (tensor.numpy() for tensor in self.state.values()):
            values[abs(values) < min(TINY, (ROUNDED_AWAY * epsilon) ** 2)] = 0

    def step_in_graph(self, scale: torch.Tensor, learning_rate: torch.Tensor) -> None:
        """Take one step within a CUDA graph, where both numbers are tensors ()."""
        self.steps += 1
        self._step_in_graph(self.grad * scale, learning_rate * self._factors)

    @abstractmethod
    def _step(self, scale: float, learning_rate: float) -> None:
        """Change parameters and state by a kernel."""

    @abstractmethod
    def _step_in_graph(self, grad: torch.Tensor, learning_rate: torch.Tensor) -> None:
        """Change parameters and state by operations on tensors, without reading a value. `grad` is scaled."""


class RMSprop(Optimiser):
    """RMSprop in the form of torch.optim.RMSprop: the mean square begins at 0, and epsilon is outside its root.

    The first gradient that a weight gets moves it by up to 1 / sqrt(1 - alpha) learning rates, however small it is.
    """

    beginning: ClassVar = {"mean_square": 0.0}

    @property
    def _epsilons(self) -> tuple[float, float]:
        """What is added to the mean square, and what to its root."""
        return 0.0, self._config.rmsprop_epsilon

    def _step(self, scale: float, learning_rate: float) -> None:
        for (data, grad, square), factor in self._arrays:
            _learning.rmsprop(
                data, grad, square, scale, factor * learning_rate, self._config.rmsprop_alpha, *self._epsilons
            )

    def _step_in_graph(self, grad: torch.Tensor, learning_rate: torch.Tensor) -> None:
        alpha = self._config.rmsprop_alpha
        square = self.state["mean_square"]
        inside, outside = self._epsilons
        square.mul_(alpha).addcmul_(grad, grad, value=1 - alpha)
        self.data.addcdiv_(grad * learning_rate, square.add(inside).sqrt_().add_(outside), value=-1)


class TensorFlowRMSprop(RMSprop):
    """RMSprop in the form of TensorFlow 1: the mean square begins at 1, and epsilon is inside its root.

    So its first steps are small.
    """

    beginning: ClassVar = {"mean_square": 1.0}

    @property
    def _epsilons(self) -> tuple[float, float]:
        return self._config.rmsprop_epsilon, 0.0


class Adam(Optimiser):
    """Adam (Kingma and Ba 2015) as torch has it: running means of the gradient and its square, corrected for bias."""

    beginning: ClassVar = {"mean": 0.0, "mean_square": 0.0}

    def _corrected(self, learning_rate: Number, steps: Number) -> tuple[Number, Number]:
        """Return the learning rate and the epsilon that include the bias correction (end of their section 2)."""
        root = (1 - self._config.adam_beta2**steps) ** 0.5
        return learning_rate * root / (1 - self._config.adam_beta1**steps), self._config.adam_epsilon * root

    def _step(self, scale: float, learning_rate: float) -> None:
        config = self._config
        rate, epsilon = self._corrected(learning_rate, float(self._steps[0]))
        for (data, grad, mean, square), factor in self._arrays:
            _learning.adam(
                data, grad, mean, square, scale, factor * rate, config.adam_beta1, config.adam_beta2, epsilon
            )

    def _step_in_graph(self, grad: torch.Tensor, learning_rate: torch.Tensor) -> None:
        config = self._config
        mean = self.state["mean"]
        square = self.state["mean_square"]
        # In float32 one less a power of beta2 would have some four digits.
        rate, epsilon = self._corrected(learning_rate, self.steps.double())
        mean.mul_(config.adam_beta1).add_(grad, alpha=1 - config.adam_beta1)
        square.mul_(config.adam_beta2).addcmul_(grad, grad, value=1 - config.adam_beta2)
        self.data.addcdiv_(mean * rate, square.sqrt().add_(epsilon), value=-1)


OPTIMISERS: dict[str, type[Optimiser]] = {"rmsprop": RMSprop, "rmsprop-tf": TensorFlowRMSprop, "adam": Adam}
