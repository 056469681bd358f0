"""The fused path of the built-in dense policy on a CPU: acting, or loss and backward pass, in one call of a C kernel.

On small networks torch spends far longer dispatching operations than computing them. Autograd remains the general path
and the reference of the tests.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from gala_mpi import _learning
from gala_mpi.envs.spaces import Array
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.rollout.engine import Choices, Minibatch, Terms
from gala_mpi.learning.rollout.recomputation import Recomputation

TERMS = ("policy_loss", "value_loss", "entropy", "policy_divergence", "clip_fraction")
# Larger networks are bound by matrix products, which torch's BLAS blocks for the caches.
MOST_PARAMETERS = 300_000


def can_fuse(policy: Policy, flat: FlatParameters) -> bool:
    """Return whether the policy is a small pair of multilayer perceptrons on a CPU, without masks."""
    return len(policy.heads) == 2 and flat.data.is_cpu and flat.size <= MOST_PARAMETERS and not policy.masked


class Kernels:
    """The kernels on the live parameters and gradient of a policy that `can_fuse`.

    `choices` has the options of each action dimension, and is empty for Gaussian actions.
    """

    def __init__(self, policy: Policy, flat: FlatParameters, choices: tuple[int, ...]) -> None:
        layers = [
            (layer.weight.storage_offset(), layer.bias.storage_offset(), layer.in_features, layer.out_features)
            for layer in policy.heads.modules()
            if isinstance(layer, nn.Linear)
        ]
        relu = isinstance(policy.chains[0][1], nn.ReLU)
        log_std = 0 if choices else int(policy.distribution.get_parameter("log_std").storage_offset())
        table = np.array(layers, np.int64).reshape(2, -1, 4)
        self.network = flat.data.numpy(), table, relu, np.array(choices, np.int64), log_std, policy.distribution.floor
        self._grad = flat.grad.numpy()

    def values(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the values (...) of float32 inputs (..., features)."""
        values = np.empty(inputs.shape[:-1], np.float32)
        _learning.dense_values(self.network, inputs.contiguous().numpy(), values)
        return torch.from_numpy(values)

    def gradient(self, minibatch: Minibatch) -> Terms:
        """Overwrite the flat gradient with that of the minibatch, and return the TERMS."""
        columns, rows, weights = minibatch
        return dict(
            zip(TERMS, _learning.dense_gradient(self.network, *columns, rows, self._grad, weights), strict=True)
        )


class Fused(Recomputation):
    """Acts, or computes a loss and its backward pass, in one call of a C kernel.

    On small networks torch spends far longer dispatching operations than computing them. Autograd remains the general
    path and the reference of the tests. This engine keeps the policy's inputs in place of observations, and runs the
    critic after the rollout.
    """

    name = "fused kernels"

    def __init__(self, policy: Policy, kernels: Kernels, steps: int, count: int, groups: int) -> None:
        super().__init__(policy, steps, count, policy.inputs.shape, torch.float32, groups=groups)
        self.kernels = kernels
        self._inputs = self._observations.numpy()
        self._images = any(part.sides is not None for part in policy.inputs.parts)

    def act(self, t: int, observations: torch.Tensor, choices: Choices) -> None:
        """Keep the inputs of a turn and, unless the rollout is over, write its actions and log-probabilities."""
        inputs = self._inputs[t]
        noise, actions, log_probs = choices.arrays
        features = self._policy.inputs.of(observations) if self._images else observations
        inputs[:] = features.numpy().reshape(inputs.shape)
        if t < len(noise):
            _learning.dense_act(self.kernels.network, inputs, noise[t], actions[t], log_probs[t])

    def finish(self, choices: Choices) -> tuple[Array, ...]:
        """Compute the values of all T + 1 steps, and return inputs, actions and log-probabilities of the first T."""
        _learning.dense_values(self.kernels.network, self._inputs, self._values.numpy())
        return self._inputs[: -self._groups], *choices.arrays[1:]

    def log_probs(self, choices: Choices) -> torch.Tensor:
        """Return the log-probabilities that the kernel has written."""
        return choices.log_probs

    def estimate_values(self, observations: torch.Tensor, states: torch.Tensor, begins: torch.Tensor) -> torch.Tensor:
        """Return the values (S, N) of inputs like those of `seen`."""
        return self.kernels.values(observations)

    def gradient(self, grad: torch.Tensor, loss: object, minibatch: Callable[[], Minibatch]) -> Terms:
        """Overwrite the flat gradient in one call of the kernel, and return the loss's terms."""
        return self.kernels.gradient(minibatch())

    def begin(self) -> None:
        """Do nothing, as there is no recurrent state to carry over."""

    def _features(self, observations: torch.Tensor) -> torch.Tensor:
        return observations

    def value(self, t: int, ended: torch.Tensor, observations: torch.Tensor) -> torch.Tensor:
        """Return the values of the observations (n, ...)."""
        return self.kernels.values(self._policy.inputs.of(observations))

    @torch.no_grad()
    def dead_units(self) -> torch.Tensor:
        """Return the share of hidden units that ReLU keeps at 0 on the whole rollout, or NaN without ReLU."""
        highest = []
        for layers in self._policy.chains:
            rows = self._observations.flatten(0, 1)
            for linear, activation in zip(layers[:-1:2], layers[1::2], strict=True):
                if isinstance(activation, nn.ReLU):
                    rows = activation(linear(rows))
                    highest.append(rows.amax(0))
        return (torch.cat(highest) == 0).float().mean() if highest else torch.tensor(torch.nan)
