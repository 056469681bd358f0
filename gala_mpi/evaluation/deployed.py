"""A policy or a baseline behind the stages of its controller, as evaluations run it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gala_mpi.control.controllers import BatchController
from gala_mpi.control.disturbances import Disturbance
from gala_mpi.control.policy_view import DeployedController
from gala_mpi.control.stages import Stages
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.spaces import Array
from gala_mpi.settings import EnvironmentConfig

if TYPE_CHECKING:
    from gala_mpi.learning.policies.networks import Policy


def make_controller(
    config: EnvironmentConfig,
    source: Policy | BatchController,
    simulators: Simulators,
    *,
    greedy: bool = True,
    disturbance: Disturbance | None = None,
    deviations: Array | None = None,
) -> BatchController:
    """Make a controller that takes the environment's observations, and gives actions in the environment's units.

    Args:
        config: The run's settings.
        source: A policy, which gets all stages, or a baseline, which gets the same actuators: limit and rounding.
        simulators: The simulators, whose spaces and numbers of rows and agents it is made for.
        greedy: Whether a policy takes its likeliest actions.
        disturbance: What comes between the controller and the plant.
        deviations: With a disturbance, the standard deviation of each sensor, which scales its noise.

    Raises:
        ConfigError: The spaces do not allow a stage, or the base controller cannot be made.
    """
    stages = Stages(config, simulators.observations, simulators.actions)
    is_network = not isinstance(source, BatchController)
    if not isinstance(source, BatchController):
        # It imports torch, which takes seconds and which `check` never needs.
        from gala_mpi.evaluation.policy import NetworkController

        source = NetworkController(source, stages.actions, agents=simulators.agents, greedy=greedy)
    return DeployedController(
        source, stages, simulators.count, is_network=is_network, disturbance=disturbance, deviations=deviations
    )
