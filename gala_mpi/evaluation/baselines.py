"""Baselines: what plays in the place of a policy, for comparison. Local.

A baseline is `random`, `zero`, a constant action, or a controller (see `envs.controllers`). Its actions are in the
environment's own units.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np
import numpy.typing as npt

from gala_mpi.control.controllers import Controllers, action_bounds, as_action
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.baseline_names import RANDOM, SETTING, constant_of

Bools = npt.NDArray[np.bool_]


class Baseline(ABC):
    """Acts for all rows of some simulators."""

    def begin(self, seed: int, rows: range) -> None:  # noqa: B027
        """Start an episode in each row. `rows` are their places among those of a block, which has this `seed`."""

    @abstractmethod
    def act(self, observations: Array, where: Bools) -> Array:
        """Actions (N, ...) for rows of observations (N, ...). Only those that are True in `where` (N,) are taken."""

    def forget(self, rows: Bools) -> None:  # noqa: B027
        """Note that a new episode begins in these rows (N,)."""


def make_baseline(name: str, observations: Observations, actions: Actions, count: int) -> Baseline:
    """The baseline that --baseline names, for `count` rows. Raises ConfigError if it does not fit the actions."""
    if name == RANDOM:
        return _Random(observations, actions)
    if (numbers := constant_of(name)) is not None:
        return _Constant(name, numbers, actions)
    return _Controlled(Controllers(SETTING, name, observations, actions, count))


class _Random(Baseline):
    """Uniform over the allowed choices, or between the bounds; without bounds, over what a policy's -1 to 1 means."""

    def __init__(self, observations: Observations, actions: Actions) -> None:
        self._actions, self._masked = Actions.of(actions.space, scaled=True), observations.inner is not None

    def begin(self, seed: int, rows: range) -> None:
        # A stream for each row: the episodes do not depend on how many are played side by side.
        self._generators = [np.random.default_rng([seed, row]) for row in rows]

    def act(self, observations: Array, where: Bools) -> Array:
        choices = self._actions.choices
        width = sum(choices) or self._actions.count
        drawn = np.array([generator.uniform(-1, 1, width) for generator in self._generators])
        if choices:
            if self._masked:
                drawn[observations[:, -width:] == 0] = -np.inf
            drawn = np.stack([part.argmax(1) for part in np.split(drawn, np.cumsum(choices)[:-1], 1)], 1)
        return self._actions.decode(drawn)


class _Constant(Baseline):
    """One number stands for all components."""

    def __init__(self, name: str, numbers: list[float], actions: Actions) -> None:
        if len(numbers) not in (1, actions.count):
            several = f", or {actions.count} with commas between them" if actions.count > 1 else ""
            raise ConfigError(SETTING, name, f"one number{several}")
        values = np.broadcast_to(numbers, actions.count)
        try:
            self._action = as_action(actions, values)
        except ValueError as error:
            raise ConfigError(SETTING, name, str(error)) from None
        # Bounds may have been rounded to float32.
        for index in np.flatnonzero(~np.isclose(self._action.ravel(), values, rtol=np.finfo(np.float32).eps, atol=0)):
            low, high = (bound.ravel()[index] for bound in action_bounds(actions))
            bounds = f"for {actions.element(int(index))} {low:g} to {high:g}"
            raise ConfigError(SETTING, name, f"a constant within the bounds, {bounds}")

    def act(self, observations: Array, where: Bools) -> Array:
        return np.repeat(self._action[None], len(observations), 0)


class _Controlled(Baseline):
    def __init__(self, controllers: Controllers) -> None:
        self._controllers = controllers

    def begin(self, seed: int, rows: range) -> None:
        self.forget(np.ones(len(rows), np.bool_))

    def act(self, observations: Array, where: Bools) -> Array:
        return self._controllers.act(observations, where=where)

    def forget(self, rows: Bools) -> None:
        self._controllers.forget(rows)
