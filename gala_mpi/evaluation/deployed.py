"""A policy or a baseline behind the stages of its controller, as evaluations run it."""

from __future__ import annotations

import numpy as np

from gala_mpi.control.disturbances import Disturbance
from gala_mpi.control.stages import Stages
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.baselines import Baseline, Bools
from gala_mpi.evaluation.disturbances import Disturbed
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import Player
from gala_mpi.settings import EnvironmentConfig


def make_controller(
    config: EnvironmentConfig,
    source: Policy | Baseline,
    simulators: Simulators,
    *,
    greedy: bool = True,
    disturbance: Disturbance | None = None,
    deviations: Array | None = None,
) -> Baseline:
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
    controller: Baseline
    if isinstance(source, Baseline):
        controller = _BaselineController(source, stages)
    else:
        controller = _PolicyController(source, stages, simulators, greedy=greedy)
    if disturbance is None:
        return controller
    assert deviations is not None
    return Disturbed(controller, disturbance, simulators.observations, simulators.actions, deviations)


class _PolicyController(Baseline):
    def __init__(self, policy: Policy, stages: Stages, simulators: Simulators, *, greedy: bool) -> None:
        self._policy = policy
        self._stages = stages
        self._greedy = greedy
        self._agents = simulators.agents
        correction = stages.correction
        self._controllers = correction.controllers(simulators.count) if correction else None

    def begin(self, seed: int, rows: range) -> None:
        episodes = len(rows) // self._agents
        first = rows.start // self._agents
        self._player = Player(self._policy, episodes, seed, greedy=self._greedy, first=first, agents=self._agents)
        self._states = self._stages.start(len(rows))
        self.forget(np.ones(len(rows), np.bool_))

    def act(self, observations: Array, where: Bools) -> Array:
        base = self._controllers.act(observations, where=where) if self._controllers else None
        inputs = self._stages.observe(self._states, observations, base)
        chosen = self._stages.actions.decode(self._player.act(inputs))
        applied, self._states = self._stages.act(self._states, inputs, base, chosen)
        return np.asarray(applied)

    def forget(self, rows: Bools) -> None:
        self._player.forget(rows)
        self._states[rows] = 0
        if self._controllers:
            self._controllers.forget(rows)


class _BaselineController(Baseline):
    def __init__(self, baseline: Baseline, stages: Stages) -> None:
        self._baseline = baseline
        self._stages = stages

    def begin(self, seed: int, rows: range) -> None:
        self._baseline.begin(seed, rows)
        self._states = self._stages.start(len(rows))

    def act(self, observations: Array, where: Bools) -> Array:
        applied, self._states = self._stages.actuate(self._states, self._baseline.act(observations, where))
        return np.asarray(applied)

    def forget(self, rows: Bools) -> None:
        self._baseline.forget(rows)
        self._states[rows] = 0
