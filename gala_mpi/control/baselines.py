"""Baselines: `random`, `zero`, a constant action, or a user's controller, with which a policy is compared."""

from __future__ import annotations

import math

import numpy as np

from gala_mpi.control.controllers import BatchController, Controllers, action_bounds, as_action
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.envs.steps import Bools
from gala_mpi.errors import ConfigError

RANDOM = "random"
ZERO = "zero"
ALLOWED_BASELINES = f"{RANDOM}, {ZERO}, a constant action such as 50 or 0.5,-1, or a controller as module:function"


def parse_constant(name: str) -> list[float] | None:
    """Read the numbers of a constant action, or None for `random` and a controller. Other names raise ConfigError."""
    if name == RANDOM or ":" in name:
        return None
    try:
        numbers = [0.0] if name == ZERO else [float(word) for word in name.strip("[]() ").replace(",", " ").split()]
    except ValueError:
        numbers = []
    if not numbers or not all(map(math.isfinite, numbers)):
        raise ConfigError("baseline", name, ALLOWED_BASELINES)
    return numbers


def make_baseline(name: str, observations: Observations, actions: Actions, count: int) -> BatchController:
    """Make a baseline. Raises ConfigError if it does not fit the actions.

    Args:
        name: What --baseline is given.
        observations: The environment's observations.
        actions: The environment's actions.
        count: The number of rows.
    """
    if name == RANDOM:
        return _RandomActions(observations, actions)
    if (numbers := parse_constant(name)) is not None:
        return _ConstantAction(name, numbers, actions)
    return Controllers("baseline", name, observations, actions, count=count)


class _RandomActions(BatchController):
    """Uniform over the allowed choices, or between the bounds; without bounds, over what a policy's -1 to 1 means."""

    def __init__(self, observations: Observations, actions: Actions) -> None:
        self._actions = Actions.of(actions.space, scaled=True)
        self._is_masked = observations.inner is not None

    def begin(self, seed: int, rows: range) -> None:
        # A stream for each row: the episodes do not depend on how many run side by side.
        self._generators = [np.random.default_rng([seed, row]) for row in rows]

    def act(self, observations: Array, where: Bools) -> Array:
        choices = self._actions.choices
        width = sum(choices) or self._actions.count
        drawn = np.array([generator.uniform(-1, 1, width) for generator in self._generators])
        if choices:
            if self._is_masked:
                drawn[observations[:, -width:] == 0] = -np.inf
            drawn = np.stack([part.argmax(1) for part in np.split(drawn, np.cumsum(choices)[:-1], 1)], 1)
        return self._actions.decode(drawn)


class _ConstantAction(BatchController):
    """Takes one action in every step. One number stands for all components."""

    def __init__(self, name: str, numbers: list[float], actions: Actions) -> None:
        if len(numbers) not in (1, actions.count):
            several = f", or {actions.count} with commas between them" if actions.count > 1 else ""
            raise ConfigError("baseline", name, f"one number{several}")
        values = np.broadcast_to(numbers, actions.count)
        try:
            self._action = as_action(actions, values)
        except ValueError as error:
            raise ConfigError("baseline", name, str(error)) from None
        # Bounds may have been rounded to float32.
        for index in np.flatnonzero(~np.isclose(self._action.ravel(), values, rtol=np.finfo(np.float32).eps, atol=0)):
            low, high = (bound.ravel()[index] for bound in action_bounds(actions))
            bounds = f"for {actions.element(int(index))} {low:g} to {high:g}"
            raise ConfigError("baseline", name, f"a constant within the bounds, {bounds}")

    def act(self, observations: Array, where: Bools) -> Array:
        return np.repeat(self._action[None], len(observations), 0)
