"""--max-action-change: a limit on how far an action may move in one step. Local.

To the learner, limit and simulator together are the environment, as under a base controller. Its observations end with
the last action that the simulator took. Its actions are moves from there, whose bounds are the limit, so no learner can
try or imagine a faster one. Under a base controller they stay corrections, and the limit acts on the sum.
Training, evaluation, baselines and `predict` all limit their actions here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from textwrap import shorten

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.config import EnvironmentConfig
from gala_mpi.config.action_changes import UNLIMITED, changes_in_words
from gala_mpi.envs.corrected import corrected_spaces, followed_by_action
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.layer import Layer
from gala_mpi.envs.spaces import Actions, Array, Observations, has_bounds
from gala_mpi.errors import ConfigError

SETTING = "max_action_change"
# Their names in the state of the simulators.
STATES = "last_actions"
SHOWN = "limited_observations"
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
        inputs: The observations without the last action. They end with the action of a base controller, if any.
        observations: What the policy sees, before any history.
        actions: What the policy gives: moves or corrections. An actuator without a limit gets its action itself.
        applied: The environment's actions.
        corrects: Whether there is a base controller.
        low: The least action (k,). This and the following are float64.
        high: The greatest action (k,).
        initial: The action (k,) before an episode's first.
        most: The largest change (k,); UNLIMITED where the bounds allow no larger one.
        rounding: A change stops short of `most` by this share of the action's size, so that rounding cannot exceed it.
    """

    def __init__(self, config: EnvironmentConfig, observations: Observations, actions: Actions) -> None:
        box = actions.space
        if not isinstance(box, Box):
            raise ConfigError.because(SETTING, "a limit needs continuous actions, not discrete ones; leave it out")
        self._box = box
        self.applied = actions
        self.corrects = config.base_controller is not None
        self.low = box.low.ravel().astype(np.float64).clip(-LARGEST_ACTION, LARGEST_ACTION)
        self.high = box.high.ravel().astype(np.float64).clip(-LARGEST_ACTION, LARGEST_ACTION)
        self.initial = self._initial(config.initial_action or tuple(np.clip(0, self.low, self.high)))
        most = _for_each(SETTING, config.max_action_change, actions.count)
        self.most = np.where(most < self.high - self.low, most, UNLIMITED)
        self.rounding = max(float(np.finfo(box.dtype).eps), STATE_ROUNDING)
        self._check_resolution()
        self.inputs, corrections = corrected_spaces(config, observations, actions)
        self.observations = followed_by_action(self.inputs, actions, "last_action")
        self.actions = corrections if self.corrects else self._moves()

    @classmethod
    def of(cls, config: EnvironmentConfig, observations: Observations, actions: Actions) -> RateLimit | None:
        """The limit that the settings ask for, if any. Raises ConfigError."""
        return cls(config, observations, actions) if config.max_action_change else None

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

    def last(self, states: Array) -> Array:
        """The last actions (n, k), in float64."""
        offsets, remainders = np.split(states.astype(np.float64), 2, 1)
        return _between(self.initial + offsets + remainders, self.low, self.high)

    def shown(self, states: Array, inputs: Array) -> Array:
        """The policy's rows (n, m), of the episodes' states and their `inputs` (n, ...)."""
        rows = np.concatenate([inputs.reshape(len(inputs), -1), self.last(states)], 1)
        return rows.astype(self.observations.dtype, copy=False)

    def taken(self, states: Array, shown: Array, chosen: Array) -> Array:
        """The environment's actions (n, ...), once the policy has seen `shown` and `chosen` its decoded actions."""
        count = len(self.most)
        origins = shown[:, -2 * count : -count] if self.corrects else self.is_limited * self.last(states)
        return self.towards(states, origins.astype(np.float64) + chosen.reshape(len(chosen), count))

    def towards(self, states: Array, targets: Array) -> Array:
        """The environment's actions (n, ...) that come nearest to the `targets` (n, ...)."""
        last = self.last(states)
        reach = np.maximum(self.most - self.rounding * (self.most + np.abs(last) + np.abs(self.initial)), 0)
        allowed = _between(targets.reshape(last.shape), self.low, self.high)
        taken = _between(allowed, last - reach, last + reach)
        return taken.astype(self._box.dtype).reshape(len(taken), *self._box.shape)

    def after(self, taken: Array) -> Array:
        """The states once the environment has `taken` actions (n, ...)."""
        offsets = taken.reshape(len(taken), -1) - self.initial
        rounded = offsets.astype(np.float32)
        return np.concatenate([rounded, offsets - rounded], 1, dtype=np.float32)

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


def _between(values: Array, low: Array, high: Array) -> Array:
    # It takes a third of the time of np.clip.
    return np.asarray(np.minimum(np.maximum(values, low), high))


def _for_each(setting: str, given: tuple[float, ...], count: int) -> Array:
    if len(given) not in (1, count):
        several = f", or one for each of the {count} actions" if count > 1 else ""
        raise ConfigError(setting, " ".join(f"{value:g}" for value in given), f"one number{several}")
    return np.resize(np.array(given, np.float64), count)


def limited_spaces(
    config: EnvironmentConfig, observations: Observations, actions: Actions
) -> tuple[Observations, Actions]:
    """The spaces of an environment under the base controller and the limit, if any. Raises ConfigError."""
    limit = RateLimit.of(config, observations, actions)
    return (limit.observations, limit.actions) if limit else corrected_spaces(config, observations, actions)


def limit_lines(simulators: Simulators) -> list[str]:
    """What the start of a run says of the limit of these simulators, if they have one."""
    limit: RateLimit | None = getattr(simulators, "rate_limit", None)
    if limit is None:
        return []
    most, initial = (shorten(changes_in_words(values.tolist()), 60) for values in (limit.most, limit.initial))
    return [f"rate limit: actions change by at most {most} in a step, and begin at {initial}"]


class LimitedSimulators(Layer):
    """As `Simulators`, under a limit. Groups may step in threads of their own: each touches only its rows."""

    def __init__(self, limit: RateLimit, simulators: Simulators) -> None:
        super().__init__(simulators)
        self.rate_limit = limit
        self.observations = limit.observations
        self.actions = limit.actions
        self._states = limit.start(simulators.count)
        self._shown = np.zeros((simulators.count, *self.observations.shape), self.observations.dtype)

    def reset(self, seed: int) -> Array:
        """As `Simulators.reset`."""
        self._states[:] = 0
        shown = self.rate_limit.shown(self._states, self._inner.reset(seed))
        self._shown[:] = shown
        self._transcribe_reset(shown)
        return shown

    def step(self, actions: Array, group: int = 0) -> Step:
        """As `Simulators.step`, for moves or corrections. A transition has those, not the action that they led to."""
        limit = self.rate_limit
        rows = self._inner.rows(group)
        chosen = self.actions.decode(actions)
        taken = limit.taken(self._states[rows], self._shown[rows], chosen)
        # An environment may change its action in place.
        states = limit.after(taken)
        step = self._inner.take(taken, group)
        if (step.terminated | step.truncated).any():
            step.finals = limit.shown(states, step.last_observations())
            if step.final_observations is not None:
                step.final_observations = step.finals[step.truncated]
        states[step.over] = 0
        step.observations = limit.shown(states, step.observations)
        self._states[rows] = states
        self._shown[rows] = step.observations
        self._transcribe_step(step, chosen, group)
        return step

    def state(self) -> dict[str, Array] | None:
        """As `Simulators.state`, with the last actions."""
        state = self._inner.state()
        return None if state is None else state | {STATES: self._states.copy(), SHOWN: self._shown.copy()}

    def restore(self, state: Mapping[str, Array]) -> None:
        """As `Simulators.restore`."""
        own = {STATES: self._states, SHOWN: self._shown}
        for name, values in own.items():
            found = state.get(name)
            if found is None or found.shape != values.shape or not np.isfinite(found).all():
                raise ValueError("the state has no last actions of these simulators")
        self._inner.restore({name: values for name, values in state.items() if name not in own})
        for name, values in own.items():
            values[:] = state[name]
        if self.transcriber:
            self.transcriber.shown[:] = self._shown
