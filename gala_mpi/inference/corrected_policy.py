"""A policy together with its base controller, as it plays evaluations. Local."""

from __future__ import annotations

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.corrected import Correction
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.spaces import Array
from gala_mpi.inference.baselines import Baseline, Bools
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import Player


def deployed(
    config: EnvironmentConfig, policy: Policy, simulators: Simulators, *, greedy: bool, checked: bool = False
) -> Policy | Baseline:
    """What plays the policy's episodes on these simulators. Raises ConfigError if its controller cannot be made.

    If `checked`, a warning tells of state that the controller's instances share.
    """
    return policy if config.base_controller is None else _Corrected(config, policy, simulators, greedy, checked)


class _Corrected(Baseline):
    """Like a baseline it gives actions in the environment's units, so plots and stored transitions have those."""

    def __init__(
        self, config: EnvironmentConfig, policy: Policy, simulators: Simulators, greedy: bool, checked: bool
    ) -> None:
        self._correction = Correction(config, simulators.observations, simulators.actions)
        self._controllers = self._correction.controllers(simulators.count, checked=checked)
        self._policy, self._greedy, self._agents = policy, greedy, simulators.agents

    def begin(self, seed: int, rows: range) -> None:
        episodes, first = len(rows) // self._agents, rows.start // self._agents
        self._player = Player(self._policy, episodes, seed, greedy=self._greedy, first=first, agents=self._agents)
        self._controllers.forget(np.ones(len(rows), np.bool_))

    def act(self, observations: Array, where: Bools) -> Array:
        base = self._controllers.act(observations, where=where)
        return self._correction.taken(base, self._player.act(self._correction.shown(observations, base)))

    def forget(self, rows: Bools) -> None:
        self._controllers.forget(rows)
        self._player.forget(rows)
