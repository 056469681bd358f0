"""--max-action-change: a limit on how far an action may move in one step. Local.

To the learner, limit and simulator together are the environment, as under a base controller. Its observations end with
the last action that the simulator took. Its actions are moves from there, whose bounds are the limit, so no learner can
try or imagine a faster one. Under a base controller they stay corrections, and the limit acts on the sum.
"""

from __future__ import annotations

from dataclasses import replace
from textwrap import shorten

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.control.arrays import Rows, between, cast, constant, flat, from_pairs, library, to_pairs
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.spaces import Actions, Array, Observations, has_bounds
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.action_changes import UNLIMITED, changes_in_words

SETTING = "max_action_change"
# The difference of two such actions still fits into float32.
LARGEST_ACTION = 1e38
# A state keeps 48 bits of an action.
STATE_ROUNDING = 2.0**-46
# Rounding may cost at most this share of a limit.
MOST_LOSS = 0.01


class RateLimit:
    """The limit in an environment of these spaces, which has k actuators. Raises ConfigError.

    Between two steps an episode has a *state* (n, 2 k) of float32: the last action minus the initial one, and what
    rounding has left of that. A state of zeros begins an episode, as that of a history does.

    Attributes:
        moves: What a policy without a base controller gives. An actuator without a limit gets its action itself.
        applied: The environment's actions.
        low: The least action (k,). This and the following are float64.
        high: The greatest action (k,).
        initial: The action (k,) before an episode's first.
        most: The largest change (k,); UNLIMITED where the bounds allow no larger one.
        rounding: A change stops short of `most` by this share of the action's size, so that rounding cannot exceed it.
    """

    def __init__(self, config: EnvironmentConfig, actions: Actions) -> None:
        box = actions.space
        if not isinstance(box, Box):
            raise ConfigError.because(SETTING, "a limit needs continuous actions, not discrete ones; leave it out")
        self._box = box
        self.applied = actions
        self.low = box.low.ravel().astype(np.float64).clip(-LARGEST_ACTION, LARGEST_ACTION)
        self.high = box.high.ravel().astype(np.float64).clip(-LARGEST_ACTION, LARGEST_ACTION)
        self.initial = self._initial(config.initial_action or tuple(np.clip(0, self.low, self.high)))
        most = _for_each(SETTING, config.max_action_change, actions.count)
        self.most = np.where(most < self.high - self.low, most, UNLIMITED)
        self.rounding = max(float(np.finfo(box.dtype).eps), STATE_ROUNDING)
        self._check_resolution()
        self._reach_at_zero = self.most - self.rounding * (self.most + np.abs(self.initial))
        self.moves = self._moves()

    @classmethod
    def of(cls, config: EnvironmentConfig, observations: Observations, actions: Actions) -> RateLimit | None:
        """The limit that the settings ask for, if any. Raises ConfigError."""
        return cls(config, actions) if config.max_action_change else None

    @property
    def state_size(self) -> int:
        """The numbers of a state."""
        return 2 * len(self.most)

    @property
    def is_limited(self) -> Array:
        """Which actuators (k,) have a limit."""
        return self.most < UNLIMITED

    def start(self, count: int) -> Array:
        """The states of so many episodes that begin."""
        return np.zeros((count, self.state_size), np.float32)

    def last(self, states: Rows) -> Rows:
        """Return the last actions (n, k), in float64."""
        return between(constant(self.initial, states) + from_pairs(states), self.low, self.high)

    def moved(self, states: Rows, moves: Rows) -> Rows:
        """Return the targets (n, k) of a policy's `moves` (n, ...), in float64."""
        origins = constant(self.is_limited.astype(np.float64), states) * self.last(states)
        return origins + flat(moves, len(self.most), np.float64)

    def towards(self, states: Rows, targets: Rows) -> Rows:
        """Return the environment's actions (n, ...) that come nearest to the `targets` (n, ...)."""
        last = self.last(states)
        reach = constant(self._reach_at_zero, states) - constant(np.array([self.rounding]), states) * abs(last)
        reach = library(states).maximum(reach, constant(np.zeros(1), states))
        allowed = between(flat(targets, len(self.most), np.float64), self.low, self.high)
        return cast(between(allowed, last - reach, last + reach), self._box.dtype).reshape(-1, *self._box.shape)

    def after(self, applied: Rows) -> Rows:
        """Return the states once the environment has taken these actions (n, ...)."""
        return to_pairs(flat(applied, len(self.most), np.float64) - constant(self.initial, applied))

    def _initial(self, given: tuple[float, ...]) -> Array:
        with np.errstate(over="ignore"):
            values = _for_each("initial_action", given, len(self.low)).astype(self._box.dtype).astype(np.float64)
        for index in np.flatnonzero((values < self.low) | (values > self.high)):
            bounds = f"for {self.applied.element(int(index))} {self.low[index]:g} to {self.high[index]:g}"
            raise ConfigError("initial_action", float(values[index]), f"an action within the bounds, {bounds}")
        return values

    def _check_resolution(self) -> None:
        largest = np.where(has_bounds(self._box).ravel(), np.maximum(-self.low, self.high), np.abs(self.initial))
        least = self.rounding * (largest + np.abs(self.initial)) / MOST_LOSS
        for index in np.flatnonzero(self.most < np.maximum(least, np.finfo(self._box.dtype).tiny)):
            fault = f"{self.most[index]:g} is lost in the rounding of {self.applied.element(int(index))}"
            raise ConfigError.because(SETTING, f"{fault}, which is {self._box.dtype}; raise it")

    def _moves(self) -> Actions:
        box = self._box
        reach = np.minimum(self.most, np.finfo(box.dtype).max)
        low = np.where(self.is_limited, -reach, box.low.ravel()).astype(box.dtype).reshape(box.shape)
        high = np.where(self.is_limited, reach, box.high.ravel()).astype(box.dtype).reshape(box.shape)
        moves = Actions.of(Box(low, high, box.shape, box.dtype.type), scaled=True)
        return replace(moves, signals=self.applied.signals)


def _for_each(setting: str, given: tuple[float, ...], count: int) -> Array:
    if len(given) not in (1, count):
        several = f", or one for each of the {count} actions" if count > 1 else ""
        raise ConfigError(setting, " ".join(f"{value:g}" for value in given), f"one number{several}")
    return np.resize(np.array(given, np.float64), count)


def limit_lines(simulators: Simulators) -> list[str]:
    """What the start of a run says of the limit of these simulators, if they have one."""
    limit: RateLimit | None = getattr(simulators, "rate_limit", None)
    if limit is None:
        return []
    most, initial = (shorten(changes_in_words(values.tolist()), 60) for values in (limit.most, limit.initial))
    return [f"rate limit: actions change by at most {most} in a step, and begin at {initial}"]
