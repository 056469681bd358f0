"""SAC's actor, its two critics and its temperature. Each network has a body of its own, if it needs one."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import nn

from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.learning.algorithms.sac.heuristics import HEURISTICS
from gala_mpi.learning.policies.bodies import ACTIVATIONS, SideBySide
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.inputs import Inputs
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.user_module import is_user_module, make_user_module
from gala_mpi.settings import PolicyConfig
from gala_mpi.settings.policy import MLP


def perceptron(widths: Sequence[int], activation: str, generator: torch.Generator) -> list[nn.Module]:
    """Make the layers from the first width to the last, with a layer norm before each activation."""
    layers: list[nn.Module] = []
    for depth, (inputs, outputs) in enumerate(pairwise(widths)):
        is_last = depth == len(widths) - 2
        gain = HEURISTICS.output_gain if is_last else 1.0
        linear = nn.Linear(inputs, outputs)
        nn.init.normal_(linear.weight, 0, gain / math.sqrt(inputs), generator)
        nn.init.normal_(linear.bias, 0, HEURISTICS.first_bias_deviation if depth == 0 else 0, generator)
        layers.append(linear)
        if not is_last:
            layers.append(nn.LayerNorm(outputs, elementwise_affine=False) if HEURISTICS.layer_norms else nn.Identity())
            layers.append(ACTIVATIONS[activation]())
    return layers


def layer_widths(network: nn.Module) -> list[int]:
    """Return the widths from which `perceptron` has made this network."""
    layers = [layer for layer in network.children() if isinstance(layer, nn.Linear)]
    return [layers[0].in_features, *(layer.out_features for layer in layers)]


def make_sac_actor(
    config: PolicyConfig, observations: Observations, actions: Actions, generator: torch.Generator
) -> Policy:
    """Make SAC's policy.

    Args:
        config: The settings of the network.
        observations: What the policy observes.
        actions: What it chooses.
        generator: The source of the first parameters.

    Raises:
        ConfigError: If the user's network is flawed.
    """
    observations = observations.with_image_scale(config.image_scale)
    inputs = Inputs(observations, as_numbers=not is_user_module(config.network))
    body: list[nn.Module] = []
    features = math.prod(inputs.shape)
    if is_user_module(config.network):
        body, features = make_user_module(config.network, observations.space, inputs.shape, generator)
    elif not observations.plain and any(part.sides for part in observations.parts):
        body = [SideBySide(observations.parts, MLP, generator)]
    distribution = SquashedGaussian(actions.count)
    head = perceptron([features, *config.hidden, distribution.width], config.activation, generator)
    log_std_bias = math.atanh((config.initial_log_std - distribution.CENTRE) / distribution.REACH)
    nn.init.constant_(head[-1].get_parameter("bias")[actions.count :], log_std_bias)
    return Policy(inputs, body, [head], distribution, critic=False)


class Critic(nn.Module):
    """Estimates the value of an action, given an observation."""

    def __init__(self, config: PolicyConfig, actor: Policy, generator: torch.Generator) -> None:
        super().__init__()
        self.body = copy.deepcopy(actor.body)
        inputs = layer_widths(actor.heads[0])[0] + actor.distribution.noise
        self.head = nn.Sequential(*perceptron([inputs, *config.critic_hidden, 1], config.activation, generator))

    def forward(self, inputs: torch.Tensor, actions: torch.Tensor) -> torch.Tensor:
        """Return the values (N,) of the actor's inputs (N, ...) and actions (N, k)."""
        values: torch.Tensor = self.head(torch.cat([self.body(inputs), actions], 1))
        return values[:, 0]


class Auxiliary(nn.Module):
    """The critics and the temperature, which follow the actor in the flat buffer."""

    def __init__(self, config: PolicyConfig, actor: Policy, generator: torch.Generator) -> None:
        super().__init__()
        self.critics = nn.ModuleList(Critic(config, actor, generator) for _ in range(2))
        self.log_temperature = nn.ParameterList([torch.tensor([math.log(HEURISTICS.initial_temperature)])])
