"""Two engines for the gradients of `losses`: autograd, which is the reference, and the kernels.

Each method takes a batch of ROWS rows, writes the gradient of one network, and returns the loss.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from gala_mpi import _learning
from gala_mpi.learning.algorithms.model_based.losses import (
    Objective,
    Outcomes,
    Starts,
    Stretches,
    plant_loss,
    policy_loss,
    reward_loss,
)
from gala_mpi.learning.algorithms.model_based.mismatch import Mismatch
from gala_mpi.learning.algorithms.model_based.networks import Actor, Network
from gala_mpi.learning.algorithms.model_based.program import RewardProgram
from gala_mpi.learning.algorithms.model_based.world import CostCurves, Dynamics, RewardModel

ROWS = 32


class ModelAutograd:
    """Differentiates the functions of `losses`."""

    name = "autograd"

    def of_plant(self, plant: Dynamics, stretches: Stretches) -> float:
        """Write the gradient of the plant's network."""
        return _differentiate(plant_loss(plant, stretches), plant.network)

    def of_reward(self, network: Network, outcomes: Outcomes) -> float:
        """Write the gradient of the reward's network."""
        return _differentiate(reward_loss(network, outcomes), network)

    def of_policy(
        self,
        plant: Dynamics,
        reward: RewardModel,
        actor: Actor,
        objective: Objective,
        starts: Starts,
        *,
        mismatch: Mismatch | None = None,
    ) -> float:
        """Write the gradient of the actor, and return its loss.

        Args:
            plant: The model of the plant.
            reward: The model of the reward.
            actor: The policy.
            objective: The discount and the costs of caution.
            starts: Where the rollouts begin.
            mismatch: What comes between the policy and the plant under --disturb.
        """
        return _differentiate(policy_loss(plant, reward, actor, objective, starts, mismatch=mismatch), actor.network)


def _differentiate(loss: torch.Tensor, network: Network) -> float:
    network.grad.zero_()
    torch.autograd.backward(loss, inputs=list(network.layers.parameters()))
    return loss.item()


class ModelKernels(ModelAutograd):
    """Gives autograd's results, up to rounding, by `src/learning/imagine.c`. That takes each tuple's fields
    in order.
    """

    name = "fused kernels"

    def of_plant(self, plant: Dynamics, stretches: Stretches) -> float:
        return _learning.plant_gradient(_plant(plant), _arrays(stretches), plant.network.grad.numpy())

    def of_reward(self, network: Network, outcomes: Outcomes) -> float:
        return _learning.reward_gradient(_array(network), _arrays(outcomes), network.grad.numpy())

    def of_policy(
        self,
        plant: Dynamics,
        reward: RewardModel,
        actor: Actor,
        objective: Objective,
        starts: Starts,
        *,
        mismatch: Mismatch | None = None,
    ) -> float:
        policy = _arrays([actor.network, actor.network.has_relu, *actor[1:]])
        given = _plant(plant), _arrays(reward), policy, _arrays(objective), _arrays(starts)
        return _learning.policy_gradient(*given, actor.network.grad.numpy(), mismatch and _arrays(mismatch))


def _plant(plant: Dynamics) -> tuple[Any, ...]:
    layout = plant.layout
    return (layout.observation_size, layout.action_size, layout.changes, layout.actions), *_arrays(plant[1:])


def _arrays(fields: Iterable[object]) -> tuple[Any, ...]:
    return tuple(map(_array, fields))


def _array(field: object) -> Any:
    if isinstance(field, Network):
        return field.widths, field.data.numpy()
    if isinstance(field, CostCurves | RewardProgram):
        return _arrays(field)
    return field.numpy() if isinstance(field, torch.Tensor) else field
