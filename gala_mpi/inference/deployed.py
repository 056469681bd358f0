"""A policy together with its base controller, its rate limit and its history, as it plays evaluations. Local."""

from __future__ import annotations

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.corrected import Correction
from gala_mpi.envs.disturbances import Disturbance
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.history import History
from gala_mpi.envs.rate_limit import RateLimit, limited_spaces
from gala_mpi.envs.spaces import Array
from gala_mpi.inference.baselines import Baseline, Bools
from gala_mpi.inference.disturbances import Disturbed
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import Player


def make_controller(
    config: EnvironmentConfig,
    source: Policy | Baseline,
    simulators: Simulators,
    *,
    greedy: bool = True,
    checked: bool = False,
    disturbance: Disturbance | None = None,
    deviations: Array | None = None,
) -> Baseline:
    """Make the controller that runs a policy or a baseline on these simulators, in the environment's units."""
    if isinstance(source, Baseline):
        controller = under_limit(config, source, simulators)
    else:
        player = deployed(config, source, simulators, greedy=greedy, checked=checked)
        controller = in_own_units(config, player, simulators, greedy=greedy)
    if disturbance is None:
        return controller
    assert deviations is not None
    return Disturbed(controller, disturbance, simulators.observations, simulators.actions, deviations)


def deployed(
    config: EnvironmentConfig, policy: Policy, simulators: Simulators, *, greedy: bool, checked: bool = False
) -> Policy | Baseline:
    """What plays the policy's episodes on these simulators. Raises ConfigError if its controller cannot be made.

    If `checked`, a warning tells of state that the controller's instances share.
    """
    limit = RateLimit.of(config, simulators.observations, simulators.actions)
    if config.base_controller is None and limit is None and not any(config.history_lengths):
        return policy
    player: Baseline = _PolicyPlayer(config, policy, simulators, greedy)
    if limit:
        player = _Limited(limit, player, is_policy=True)
    return player if config.base_controller is None else _Corrected(config, player, simulators, checked)


def under_limit(config: EnvironmentConfig, baseline: Baseline, simulators: Simulators) -> Baseline:
    """The baseline with the actuators that the policy has: under its rate limit, if any. Raises ConfigError."""
    limit = RateLimit.of(config, simulators.observations, simulators.actions)
    return _Limited(limit, baseline, is_policy=False) if limit else baseline


def in_own_units(
    config: EnvironmentConfig, player: Policy | Baseline, simulators: Simulators, *, greedy: bool
) -> Baseline:
    """A player that `deployed` has given, or a baseline, as one whose actions are in the environment's units."""
    return player if isinstance(player, Baseline) else _PolicyPlayer(config, player, simulators, greedy)


class _PolicyPlayer(Baseline):
    """Like a baseline it takes plain observations, and gives decoded actions. It keeps the windows, if any."""

    def __init__(self, config: EnvironmentConfig, policy: Policy, simulators: Simulators, greedy: bool) -> None:
        observations, self._actions = limited_spaces(config, simulators.observations, simulators.actions)
        self._history = History.of(config, observations, self._actions)
        self._policy = policy
        self._greedy = greedy
        self._agents = simulators.agents

    def begin(self, seed: int, rows: range) -> None:
        episodes = len(rows) // self._agents
        first = rows.start // self._agents
        self._player = Player(self._policy, episodes, seed, greedy=self._greedy, first=first, agents=self._agents)
        self._states = self._history.start(len(rows)) if self._history else np.zeros((len(rows), 0))

    def act(self, observations: Array, where: Bools) -> Array:
        if self._history is None:
            return self._actions.decode(self._player.act(observations))
        shown = self._history.shown(self._states, observations)
        taken = self._actions.decode(self._player.act(shown))
        self._states = self._history.after(shown, taken)
        return taken

    def forget(self, rows: Bools) -> None:
        self._player.forget(rows)
        self._states[rows] = 0


class _Limited(Baseline):
    """A policy sees the last action, and gives a move or a correction. A baseline gives the action that it wants."""

    def __init__(self, limit: RateLimit, player: Baseline, *, is_policy: bool) -> None:
        self._limit = limit
        self._player = player
        self._is_policy = is_policy

    def begin(self, seed: int, rows: range) -> None:
        self._player.begin(seed, rows)
        self._states = self._limit.start(len(rows))

    def act(self, observations: Array, where: Bools) -> Array:
        if self._is_policy:
            shown = self._limit.shown(self._states, observations)
            taken = self._limit.taken(self._states, shown, self._player.act(shown, where))
        else:
            taken = self._limit.towards(self._states, self._player.act(observations, where))
        self._states = self._limit.after(taken)
        return taken

    def forget(self, rows: Bools) -> None:
        self._player.forget(rows)
        self._states[rows] = 0


class _Corrected(Baseline):
    """It gives actions in the environment's units, so plots and stored transitions have those."""

    def __init__(self, config: EnvironmentConfig, player: Baseline, simulators: Simulators, checked: bool) -> None:
        self._correction = Correction(config, simulators.observations, simulators.actions)
        self._controllers = self._correction.controllers(simulators.count, checked=checked)
        self._player = player

    def begin(self, seed: int, rows: range) -> None:
        self._player.begin(seed, rows)
        self._controllers.forget(np.ones(len(rows), np.bool_))

    def act(self, observations: Array, where: Bools) -> Array:
        base = self._controllers.act(observations, where=where)
        chosen = self._player.act(self._correction.shown(observations, base), where)
        # A limit has to know the sum, so it has added the two itself.
        return chosen if isinstance(self._player, _Limited) else self._correction.added(base, chosen)

    def forget(self, rows: Bools) -> None:
        self._controllers.forget(rows)
        self._player.forget(rows)
