"""The gradients of `losses`: by autograd for any networks, and by a kernel for the built-in ones."""

from __future__ import annotations

from typing import NamedTuple, cast

import numpy as np
import torch
from torch import nn

from gala_mpi import _learning
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.off_policy.replay import Batch
from gala_mpi.learning.algorithms.sac.losses import Weights, actor_loss, bellman_target, critic_loss, soft_value
from gala_mpi.learning.algorithms.sac.networks import Auxiliary, layer_widths
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.model import Model
from gala_mpi.learning.rollout.engine import autograd_requested


class _Sample(NamedTuple):
    """Actions (N, k) that the actor has drawn, with its encoded `inputs` and the `means` of its Gaussians."""

    inputs: torch.Tensor
    means: torch.Tensor
    actions: torch.Tensor
    log_probs: torch.Tensor


class SACAutograd:
    """Each call writes its own part of the flat gradient. `targets` (n,) are laid out as the critics' parameters."""

    name = "autograd"

    def __init__(self, model: Model, targets: torch.Tensor) -> None:
        self._model = model
        self._critics = cast(Auxiliary, model.auxiliary).critics
        first = model.part(self._critics)[0].storage_offset()
        self._target_parameters = [
            {
                name: targets.as_strided(parameter.shape, parameter.stride(), parameter.storage_offset() - first)
                for name, parameter in critic.named_parameters()
            }
            for critic in self._critics
        ]

    def of_critics(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """Return the critics' loss and their mean value. `noise` (N, k) is standard normal."""
        with torch.no_grad():
            sample = self._sample(batch.next_observations, noise)
            next_values = soft_value(self._target_values(sample), sample.log_probs, weights)
            rewards = torch.from_numpy(batch.rewards)
            targets = bellman_target(rewards, torch.from_numpy(batch.discounts), next_values)
        inputs = self._model.actor.inputs.of(torch.from_numpy(batch.observations))
        values = self._values(inputs, torch.from_numpy(batch.actions))
        loss = critic_loss(values, targets)
        self._differentiate(loss, self._critics)
        return loss.item(), values.mean().item()

    def of_actor(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """Return the actor's loss and its entropy. `noise` (N, k) is standard normal."""
        sample = self._sample(batch.observations, noise)
        values = self._values(sample.inputs, sample.actions)
        loss = actor_loss(values, sample.log_probs, sample.means, weights)
        self._differentiate(loss, self._model.actor)
        return loss.item(), -sample.log_probs.mean().item()

    def _sample(self, observations: Array, noise: Array) -> _Sample:
        actor = self._model.actor
        inputs = actor.inputs.of(torch.from_numpy(observations))
        outputs = actor.heads[0](actor.body(inputs))
        actions, log_probs = cast(SquashedGaussian, actor.distribution).sample(outputs, torch.from_numpy(noise))
        return _Sample(inputs, outputs.chunk(2, 1)[0], actions, log_probs)

    def _values(self, inputs: torch.Tensor, actions: torch.Tensor) -> torch.Tensor:
        return torch.stack([critic(inputs, actions) for critic in self._critics])

    def _target_values(self, sample: _Sample) -> torch.Tensor:
        values = [
            torch.func.functional_call(critic, parameters, (sample.inputs, sample.actions))
            for critic, parameters in zip(self._critics, self._target_parameters, strict=True)
        ]
        return torch.stack(values)

    def _differentiate(self, loss: torch.Tensor, module: nn.Module) -> None:
        _, gradient = self._model.part(module)
        gradient.zero_()
        torch.autograd.backward(loss, inputs=list(module.parameters()))


class SACKernel:
    """Gives the results of `SACAutograd`, up to rounding, by the kernel in `src/learning/sac.c`."""

    name = "fused kernels"

    def __init__(self, model: Model, targets: torch.Tensor) -> None:
        critic = cast(Auxiliary, model.auxiliary).get_submodule("critics.0.head")
        # The last parameter is the temperature, which the kernel does not see.
        self._networks = (
            np.array(layer_widths(model.actor.heads[0]), np.int64),
            np.array(layer_widths(critic), np.int64),
            model.flat.data.numpy()[:-1],
            targets.numpy(),
            model.flat.grad.numpy()[:-1],
        )

    def of_critics(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """See `SACAutograd.of_critics`."""
        return _learning.sac_gradient(self._networks, False, batch, noise, weights)

    def of_actor(self, batch: Batch, noise: Array, weights: Weights) -> tuple[float, float]:
        """See `SACAutograd.of_actor`."""
        return _learning.sac_gradient(self._networks, True, batch, noise, weights)


def gradients_for(model: Model, targets: torch.Tensor) -> SACAutograd | SACKernel:
    """Choose the kernel wherever it serves the networks, unless GALA_MPI_AUTOGRAD forbids it. Raises ConfigError."""
    actor = model.actor
    takes_plain_vectors = not len(actor.body) and all(part.scale == 1 for part in actor.inputs.parts)
    layers = {type(layer) for layer in actor.modules()}
    if takes_plain_vectors and {nn.LayerNorm, nn.ReLU} <= layers and not autograd_requested():
        return SACKernel(model, targets)
    return SACAutograd(model, targets)
