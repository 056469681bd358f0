"""Two engines for the gradients of `losses`: autograd, which is the reference, and the kernels. Local.

Each method takes a batch of ROWS rows, writes the gradient of one network, and returns the loss.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from gala_mpi import _learning
from gala_mpi.learning.algorithms.model_based import losses
from gala_mpi.learning.algorithms.model_based.losses import Objective, Outcomes, Starts, Stretches
from gala_mpi.learning.algorithms.model_based.mismatch import Mismatch
from gala_mpi.learning.algorithms.model_based.networks import Actor, Network
from gala_mpi.learning.algorithms.model_based.program import Program
from gala_mpi.learning.algorithms.model_based.world import Curves, Plant, Reward

ROWS = 32


class Autograd:
    """Differentiates the functions of `losses`."""

    name = "autograd"

    def of_plant(self, plant: Plant, stretches: Stretches) -> float:
        """Write the gradient of the plant's network."""
        return _differentiate(losses.plant_loss(plant, stretches), plant.network)

    def of_reward(self, network: Network, outcomes: Outcomes) -> float:
        """Write the gradient of the reward's network."""
        return _differentiate(losses.reward_loss(network, outcomes), network)

    def of_policy(
        self,
        plant: Plant,
        reward: Reward,
        actor: Actor,
        objective: Objective,
        starts: Starts,
        mismatch: Mismatch | None = None,
    ) -> float:
        """Write the gradient of the actor."""
        return _differentiate(losses.policy_loss(plant, reward, actor, objective, starts, mismatch), actor.network)


def _differentiate(loss: torch.Tensor, network: Network) -> float:
    network.grad.zero_()
    torch.autograd.backward(loss, inputs=list(network.layers.parameters()))
    return loss.item()


class Fused(Autograd):
    """Gives autograd's results, up to rounding, by `src/learning/imagine.c`, which takes each tuple's fields in order."""

    name = "fused kernels"

    def of_plant(self, plant: Plant, stretches: Stretches) -> float:
        return _learning.plant_gradient(_plant(plant), _arrays(stretches), plant.network.grad.numpy())

    def of_reward(self, network: Network, outcomes: Outcomes) -> float:
        return _learning.reward_gradient(_array(network), _arrays(outcomes), network.grad.numpy())

    def of_policy(
        self,
        plant: Plant,
        reward: Reward,
        actor: Actor,
        objective: Objective,
        starts: Starts,
        mismatch: Mismatch | None = None,
    ) -> float:
        policy = _arrays([actor.network, actor.network.has_relu, *actor[1:]])
        given = _plant(plant), _arrays(reward), policy, _arrays(objective), _arrays(starts)
        return _learning.policy_gradient(*given, actor.network.grad.numpy(), mismatch and _arrays(mismatch))


def _plant(plant: Plant) -> tuple[Any, ...]:
    layout = plant.layout
    return (layout.observation_size, layout.action_size, layout.changes, layout.actions), *_arrays(plant[1:])


def _arrays(fields: Iterable[object]) -> tuple[Any, ...]:
    return tuple(map(_array, fields))


def _array(field: object) -> Any:
    if isinstance(field, Network):
        return field.widths, field.data.numpy()
    if isinstance(field, Curves | Program):
        return _arrays(field)
    return field.numpy() if isinstance(field, torch.Tensor) else field
