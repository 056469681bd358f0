"""The actor, which ranks average, and the networks of a rank's own model."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.policies.bodies import ACTIVATIONS
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.inputs import Inputs
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.settings import PolicyConfig

# The last layer's weights start small: the actor at no control, and a model at its least-squares fit.
OUTPUT_GAIN = 0.01


def perceptron(widths: Sequence[int], activation: type[nn.Module], generator: torch.Generator) -> list[nn.Module]:
    """Make the layers from the first width to the last."""
    layers: list[nn.Module] = []
    for depth, (inputs, outputs) in enumerate(pairwise(widths), 2):
        gain = OUTPUT_GAIN if depth == len(widths) else 1.0
        linear = nn.Linear(inputs, outputs)
        nn.init.normal_(linear.weight, 0, gain / math.sqrt(inputs), generator)
        nn.init.zeros_(linear.bias)
        layers += [linear, activation()]
    return layers[:-1]


def make_greedy_actor(
    config: PolicyConfig, observations: Observations, actions: Actions, generator: torch.Generator
) -> Policy:
    """Make the policy. Only its means are trained, so its deviation stays that of --initial-log-std.

    Args:
        config: The settings of the network.
        observations: What the policy observes.
        actions: What it chooses.
        generator: The source of the first parameters.
    """
    inputs = Inputs(observations, as_numbers=True)
    distribution = SquashedGaussian(actions.count)
    widths = [math.prod(inputs.shape), *config.hidden, distribution.width]
    head = perceptron(widths, ACTIVATIONS[config.activation], generator)
    log_std_bias = math.atanh((config.initial_log_std - distribution.CENTRE) / distribution.REACH)
    nn.init.zeros_(head[-1].get_parameter("weight")[actions.count :])
    nn.init.constant_(head[-1].get_parameter("bias")[actions.count :], log_std_bias)
    return Policy(inputs, [], [head], distribution, critic=False)


class Network:
    """A perceptron whose parameters are `data` (n,), and their gradient `grad` (n,)."""

    def __init__(self, layers: nn.Module, data: torch.Tensor, grad: torch.Tensor) -> None:
        self.layers = layers
        self.data = data
        self.grad = grad
        linear = [layer for layer in layers.children() if isinstance(layer, nn.Linear)]
        self.widths = np.array([linear[0].in_features, *(layer.out_features for layer in linear)], np.int64)
        self.first_weights = linear[0].weight.data
        self.has_relu = any(isinstance(layer, nn.ReLU) for layer in layers.children())

    @classmethod
    def smooth(cls, widths: Sequence[int], generator: torch.Generator) -> Network:
        """Make one with SiLU, whose slopes have no jumps for the policy's gradient to follow."""
        layers = nn.Sequential(*perceptron(widths, nn.SiLU, generator))
        flat = FlatParameters(layers)
        return cls(layers, flat.data, flat.grad)

    def __call__(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.layers(inputs)
        return outputs


class Actor(NamedTuple):
    """The policy inside the model. `factors`, `offsets` (W,) and `bound` turn the model's windows into its inputs."""

    network: Network
    factors: torch.Tensor
    offsets: torch.Tensor
    bound: float

    def means(self, windows: torch.Tensor) -> torch.Tensor:
        """Return the actions (N, A) before their tanh, for windows (N, W)."""
        inputs = (self.factors * windows + self.offsets).clamp(-self.bound, self.bound)
        return self.network(inputs).chunk(2, -1)[0]
