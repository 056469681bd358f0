"""--base-controller: the policy learns a bounded correction to a user's controller (residual RL). Local.

To the learner, controller and simulator together are the environment. Its actions are corrections, in the units of the
simulator's. Its observations end with the controller's action, which shows the policy what a stateful one remembers.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
from gymnasium import spaces

from gala_mpi.control.arrays import Rows, between, flat, side_by_side
from gala_mpi.control.controllers import Controller, Controllers, find_controller
from gala_mpi.envs.spaces import Actions, Observations, Space, has_bounds
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.signals import Signal

SETTING = "base_controller"


class Correction:
    """How a policy's `observations` and `actions` relate to those of an environment. Raises ConfigError."""

    def __init__(self, config: EnvironmentConfig, observations: Observations, actions: Actions) -> None:
        box = actions.space
        if not isinstance(box, spaces.Box):
            raise ConfigError.because(SETTING, "a correction needs continuous actions, not discrete ones; leave it out")
        if not (bounded := has_bounds(box)).all():
            unbounded = actions.element(int(bounded.argmin()))
            fault = f"a correction is a share of each action's range, but {unbounded} has no bounds"
            raise ConfigError.because(SETTING, f"{fault}; give it real ones")
        reach = np.asarray(config.max_correction * (box.high.astype(np.float64) - box.low), box.dtype)
        self._name = str(config.base_controller)
        self._controller: Controller | None = None
        self._inner = observations, actions
        self._bounds = box.low.ravel().astype(np.float64), box.high.ravel().astype(np.float64)
        self.observations = followed_by_action(observations, actions, "base_action")
        self.actions = Actions.of(spaces.Box(np.asarray(-reach), reach, box.shape, box.dtype.type), scaled=True)
        self.actions = replace(self.actions, signals=actions.signals)

    def find_controller(self) -> Controller:
        """Return the user's function, class or object. The first call imports its module. Raises ConfigError."""
        if self._controller is None:
            self._controller = find_controller(SETTING, self._name)
        return self._controller

    def controllers(self, count: int) -> Controllers:
        """New instances of it for so many rows."""
        return Controllers(SETTING, self._name, *self._inner, count, self.find_controller())

    def shown(self, observations: Rows, base: Rows) -> Rows:
        """Append the controller's actions (n, ...) to the environment's rows (n, ...)."""
        return with_action(observations, base, self.observations)

    def added(self, base: Rows, corrections: Rows) -> Rows:
        """Add corrections (n, ...) to the controller's actions. The sums (n, k) are float64, within the bounds."""
        count = self.actions.count
        return self.clipped(flat(base, count, np.float64) + flat(corrections, count, np.float64))

    def clipped(self, actions: Rows) -> Rows:
        """Clip actions (n, ...) to the environment's bounds, as float64 (n, k)."""
        return between(flat(actions, self.actions.count, np.float64), *self._bounds)


def with_action(observations: Rows, actions: Rows, extended: Observations) -> Rows:
    """Append actions (n, ...) to observations (n, ...), as rows of the spaces that `followed_by_action` gave."""
    count = math.prod(actions.shape[1:])
    rows = flat(observations, extended.shape[0] - count, extended.dtype)
    return side_by_side([rows, flat(actions, count, extended.dtype)])


def base_signals(actions: Actions, prefix: str = "base") -> list[Signal]:
    """The names and units of the base controller's action, or of the one that `prefix` names."""
    return [replace(one, name=f"{prefix}_{one.name}") for one in map(actions.signal, range(actions.count))]


def followed_by_action(observations: Observations, actions: Actions, key: str) -> Observations:
    """The observations with a continuous action behind all else. Its names begin as its `key` in a Dict does."""
    assert isinstance(actions.space, spaces.Box)
    found = Observations.of(_space_with_action(observations.space, actions.space, key))
    if not any(part.sides for part in observations.parts):
        # The rows of a Tuple are float32, which would round what a Box of several axes has in float64.
        found = replace(found, dtype=np.result_type(observations.dtype, np.float32))
    if observations.signals:
        found = replace(found, signals=(*observations.signals, *base_signals(actions, key.removesuffix("_action"))))
    return found


def _space_with_action(seen: Space, box: spaces.Box, key: str) -> Space:
    """The space with an action behind all else. A vector stays a vector, and a Dict a Dict."""
    if isinstance(seen, spaces.Box) and len(seen.shape) == 1:
        kind = np.result_type(seen.dtype, np.float32)
        low, high = (np.append(getattr(seen, end), getattr(box, end)).astype(kind) for end in ("low", "high"))
        return spaces.Box(low, high, dtype=kind.type)
    if isinstance(seen, spaces.Dict) and key not in seen.spaces:
        return spaces.Dict([*seen.items(), (key, box)])
    return spaces.Tuple([seen, box])
