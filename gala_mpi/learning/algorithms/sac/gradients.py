"""SAC's losses and their gradients: by autograd, which defines them, and by a kernel for built-in networks. Local."""

from __future__ import annotations

from typing import NamedTuple, cast

import numpy as np
import torch
from torch import nn

from gala_mpi import _native
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.off_policy.replay import Batch
from gala_mpi.learning.algorithms.sac.networks import Auxiliary, widths_of
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.model import Model


class Weights(NamedTuple):
    """At a `pessimism` of 0 targets take the mean of both critics, and at 1 the lower one."""

    temperature: float
    target_entropy: float
    pessimism: float
    action_penalty: float


class Autograd:
    """Each call writes its own part of the flat gradient. `targets` (n,) are laid out as the critics are."""

    name = "autograd"

    def __init__(self, model: Model, targets: torch.Tensor) -> None:
        self._model, self._critics = model, cast(Auxiliary, model.auxiliary).critics
        first = model.part(self._critics)[0].storage_offset()
        self._targets = [
            {
                name: targets.as_strided(one.shape, one.stride(), one.storage_offset() - first)
                for name, one in critic.named_parameters()
            }
            for critic in self._critics
        ]

    def _act(self, observations: Array, noise: Array) -> tuple[torch.Tensor, ...]:
        """Inputs, means, actions and log-probabilities."""
        actor = self._model.actor
        inputs = actor.inputs.of(torch.from_numpy(observations))
        outputs = actor.heads[0](actor.body(inputs))
        sampled = cast(SquashedGaussian, actor.distribution).sample(outputs, torch.from_numpy(noise))
        return inputs, outputs.chunk(2, 1)[0], *sampled

    def _differentiate(self, loss: torch.Tensor, module: nn.Module) -> float:
        self._model.part(module)[1].zero_()
        torch.autograd.backward(loss, inputs=list(module.parameters()))
        return loss.item()

    def of_critics(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """Returns their loss and their mean value. `noise` (N, k) is standard normal."""
        with torch.no_grad():
            inputs, _, actions, log_probs = self._act(batch.following, noise)
            pairs = zip(self._critics, self._targets, strict=True)
            one, other = (torch.func.functional_call(*pair, (inputs, actions)) for pair in pairs)
            value = (one + other - weights.pessimism * (one - other).abs()) / 2
            # The bonus is zero at the target entropy, so it pays neither to end an episode nor to drag it out.
            value -= weights.temperature * (log_probs + weights.target_entropy)
            returns = torch.from_numpy(batch.rewards) + torch.from_numpy(batch.discounts) * value
        inputs = self._model.actor.inputs.of(torch.from_numpy(batch.observations))
        values = torch.stack([critic(inputs, torch.from_numpy(batch.actions)) for critic in self._critics])
        return self._differentiate((values - returns).square().mean(), self._critics), values.mean().item()

    def of_actor(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """Returns its loss and its entropy."""
        inputs, means, actions, log_probs = self._act(batch.observations, noise)
        values = torch.stack([critic(inputs, actions) for critic in self._critics])
        cost = log_probs + weights.action_penalty * means.square().sum(1) / 2
        loss = weights.temperature * cost.mean() - values.mean()
        return self._differentiate(loss, self._model.actor), -log_probs.mean().item()


class Fused:
    """As `Autograd`, to rounding."""

    name = "fused kernels"

    def __init__(self, model: Model, targets: torch.Tensor) -> None:
        networks = model.actor.heads[0], cast(Auxiliary, model.auxiliary).get_submodule("critics.0.head")
        # The last parameter is the temperature.
        arrays = model.flat.data.numpy()[:-1], targets.numpy(), model.flat.grad.numpy()[:-1]
        self._networks = *(np.array(widths_of(one), np.int64) for one in networks), *arrays

    def of_critics(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        return _native.sac_gradient(self._networks, False, batch, noise, weights)

    def of_actor(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        return _native.sac_gradient(self._networks, True, batch, noise, weights)


def gradients_for(model: Model, targets: torch.Tensor) -> Autograd | Fused:
    """The kernel wherever it serves the networks."""
    actor = model.actor
    plain = not len(actor.body) and all(part.scale == 1 for part in actor.inputs.parts)
    relu = any(isinstance(layer, nn.ReLU) for layer in actor.modules())
    return (Fused if plain and relu else Autograd)(model, targets)
