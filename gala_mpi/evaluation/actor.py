"""Runs a trained policy's network on NumPy arrays, for `predict`, evaluations and exports.

On a small perceptron torch spends far longer dispatching operations than computing them. So the actor of a built-in
dense policy runs in NumPy, without its critic. All other networks run in torch, which is also the tests' reference.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import nn

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.policies.distributions import FORBIDDEN, Categorical, DiagonalGaussian, SquashedGaussian
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.normalisation import NormalisedInputs

Layer = Callable[[Array], Array]
# Up to this many rows, broadcasting a constant costs more than the arithmetic, so the constants are repeated.
MOST_REPEATS = 16
ZERO = np.zeros((), np.float32)


class Actor:
    """Chooses the rows of actions of a policy on the CPU, whose parameters no longer change.

    Args:
        policy: The network, which takes the inputs that its stages give.
        choices: The options of each action dimension; empty for continuous actions.

    Attributes:
        state_size: The numbers that it remembers of an episode.
        noise_size: The numbers of noise that a sampled action takes.
        runs_in_torch: Whether the network is too large or too unusual for NumPy.
    """

    def __init__(self, policy: Policy, choices: tuple[int, ...]) -> None:
        self.state_size = policy.state_size
        self.noise_size = policy.distribution.noise
        self._policy = policy
        self._distribution = policy.distribution
        # The NumPy layers for each batch size, to which their constants are repeated.
        self._layers = {1: _as_numpy_layers(policy, 1)}
        self.runs_in_torch = self._layers[1] is None
        ends = np.cumsum(choices).tolist()
        self._logits = [slice(end - options, end) for end, options in zip(ends, choices, strict=True)]

    def choose(
        self, inputs: Array, states: Array, noise: Array | None = None, masks: Array | None = None
    ) -> tuple[Array, Array]:
        """Return the rows of actions (N, k), before they are decoded, and the next recurrent states.

        Args:
            inputs: What the network sees (N, ...).
            states: The recurrent states (N, state_size).
            noise: What `draw` gave (N, noise_size), to sample the actions. Without it they are the likeliest ones.
            masks: The allowed options (N, width), unless the inputs end with them.
        """
        count = len(inputs) if len(inputs) <= MOST_REPEATS else 1
        if count not in self._layers:
            self._layers[count] = _as_numpy_layers(self._policy, count)
        if (layers := self._layers[count]) is None:
            with torch.no_grad():
                tensors = self._policy.step(torch.from_numpy(inputs), torch.from_numpy(states))
            outputs = tensors[0].numpy()
            # Without a core the result is a view of the given states, and would keep those of all earlier steps alive.
            states = tensors[2].numpy().copy()
        else:
            outputs = inputs.reshape(len(inputs), 1, -1)
            if self._policy.masked:
                masks = outputs[:, 0, -self._distribution.width :]
                outputs = outputs[..., : -self._distribution.width]
            for layer in layers:
                outputs = layer(outputs)
            outputs = outputs[:, 0]
        if masks is not None:
            outputs = np.where(masks, outputs, np.float32(FORBIDDEN))
        return self._likeliest(outputs) if noise is None else self._sampled(outputs, noise), states

    def draw(self, count: int, generator: torch.Generator) -> Array:
        """Draw the noise (count, noise_size) that picks `count` actions."""
        noise = torch.empty(count, self.noise_size, dtype=torch.float32)
        self._distribution.draw(noise, generator)
        return noise.numpy()

    def _likeliest(self, outputs: Array) -> Array:
        kind = type(self._distribution)
        if kind is DiagonalGaussian:
            return outputs
        if kind is SquashedGaussian:
            return np.tanh(outputs[:, : self.noise_size])
        if kind is Categorical and len(self._logits) == 1:
            choices: Array = outputs.argmax(1)[:, None]
            return choices
        if kind is Categorical:
            return np.stack([outputs[:, logits].argmax(1) for logits in self._logits], 1)
        return self._distribution.mode(torch.from_numpy(outputs)).numpy()

    @torch.no_grad()
    def _sampled(self, outputs: Array, noise: Array) -> Array:
        rows = np.empty_like(self._likeliest(outputs))
        self._distribution.choose(torch.from_numpy(outputs), torch.from_numpy(noise), torch.from_numpy(rows))
        return rows


def _as_numpy_layers(policy: Policy, count: int) -> list[Layer] | None:
    """Translate a perceptron on numbers, or return None for any other policy.

    The layers take (N, 1, features). Each row then has a product of its own, which the size of the batch cannot change.
    Their constants have `count` rows, which is N or 1.
    """
    has_images = any(part.sides for part in policy.inputs.parts)
    if has_images or len(policy.body) or policy.core is not None or len(policy.heads) != 1 + policy.critic:
        return None
    layers: list[Layer] = [partial(np.asarray, dtype=np.float32)]
    if isinstance(policy.inputs, NormalisedInputs):
        mean, factor, farthest = policy.inputs.scaling[:, None, None].repeat(count, 1)
        layers = [partial(_normalise, mean, *np.array([factor, -farthest, farthest], np.float32))]
    for module in policy.chains[0]:
        if type(module) is nn.Linear:
            bias = np.tile(module.bias.detach().numpy(), (count, 1, 1))
            layers.append(partial(_linear, module.weight.detach().numpy().T, bias))
        elif type(module) is nn.Tanh:
            layers.append(np.tanh)
        elif type(module) is nn.ReLU:
            layers.append(partial(np.maximum, ZERO))
        elif type(module) is nn.LayerNorm and not module.elementwise_affine:
            (width,) = module.normalized_shape
            layers.append(partial(_layer_norm, np.full((width, 1), 1 / width, np.float32), np.float32(module.eps)))
        elif type(module) is not nn.Identity:
            return None
    return layers


def _normalise(mean: Array, factor: Array, low: Array, high: Array, rows: Array) -> Array:
    """Do as `NormalisedInputs.of` does."""
    scaled: Array = (rows.astype(np.float64) - mean).astype(np.float32)
    scaled *= factor
    return np.minimum(np.maximum(scaled, low), high)


def _linear(weight: Array, bias: Array, rows: Array) -> Array:
    outputs: Array = rows @ weight
    outputs += bias
    return outputs


def _layer_norm(averaging: Array, epsilon: np.float32, rows: Array) -> Array:
    """Normalise each row. A product with the column `averaging` takes a fifth of the time of `mean`."""
    centred: Array = rows - rows @ averaging
    centred /= np.sqrt((centred * centred) @ averaging + epsilon)
    return centred
