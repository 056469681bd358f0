"""--base-controller: the policy learns a bounded correction to a user's controller (residual RL). Local.

To the learner, controller and simulator together are the environment. Its actions are corrections, in the units of the
simulator's. Its observations end with the controller's action, which shows the policy what a stateful one remembers.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import cast

import numpy as np
from gymnasium import spaces

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.controllers import Controller, Controllers, find_controller
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.layer import Layer
from gala_mpi.envs.spaces import Actions, Array, Observations, Space, has_bounds
from gala_mpi.errors import ConfigError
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
        self._box, self._name, self._inner = box, str(config.base_controller), (observations, actions)
        self.observations = followed_by_action(observations, actions, "base_action")
        self.actions = Actions.of(spaces.Box(np.asarray(-reach), reach, box.shape, box.dtype.type), scaled=True)
        self.actions = replace(self.actions, signals=actions.signals)

    @cached_property
    def controller(self) -> Controller:
        """The user's function, class or object. Asking for it imports its module."""
        return find_controller(SETTING, self._name)

    def controllers(self, count: int, *, checked: bool = False) -> Controllers:
        """New instances of it for so many rows. If `checked`, a warning tells of state that they share."""
        return Controllers(SETTING, self._name, *self._inner, count, self.controller, checked=checked)

    def shown(self, observations: Array, base: Array) -> Array:
        """The policy's rows (n, m), of the environment's (n, ...) and of the controller's actions (n, ...)."""
        parts = [one.reshape(len(one), -1) for one in (observations, base)]
        return np.concatenate(parts, 1).astype(self.observations.dtype, copy=False)

    def taken(self, base: Array, rows: Array) -> Array:
        """The environment's actions (n, ...), of the controller's and of the policy's rows (n, k)."""
        return self.added(base, self.actions.decode(rows))

    def added(self, base: Array, corrections: Array) -> Array:
        """The same, of corrections (n, ...) in the environment's units."""
        taken: Array = np.clip(base + corrections, self._box.low, self._box.high)
        return taken


def base_signals(actions: Actions, prefix: str = "base") -> list[Signal]:
    """The names and units of the base controller's action, or of the one that `prefix` names."""
    return [replace(one, name=f"{prefix}_{one.name}") for one in map(actions.signal, range(actions.count))]


def followed_by_action(observations: Observations, actions: Actions, key: str) -> Observations:
    """The observations with a continuous action behind all else. Its names begin as its `key` in a Dict does."""
    assert isinstance(actions.space, spaces.Box)
    found = Observations.of(_with_action(observations.space, actions.space, key))
    if not any(part.sides for part in observations.parts):
        # The rows of a Tuple are float32, which would round what a Box of several axes has in float64.
        found = replace(found, dtype=np.result_type(observations.dtype, np.float32))
    if observations.signals:
        found = replace(found, signals=(*observations.signals, *base_signals(actions, key.removesuffix("_action"))))
    return found


def _with_action(seen: Space, box: spaces.Box, key: str) -> Space:
    """The space with an action behind all else. A vector stays a vector, and a Dict a Dict."""
    if isinstance(seen, spaces.Box) and len(seen.shape) == 1:
        kind = np.result_type(seen.dtype, np.float32)
        low, high = (np.append(getattr(seen, end), getattr(box, end)).astype(kind) for end in ("low", "high"))
        return spaces.Box(low, high, dtype=kind.type)
    if isinstance(seen, spaces.Dict) and key not in seen.spaces:
        return spaces.Dict([*seen.items(), (key, box)])
    return spaces.Tuple([seen, box])


def corrected_spaces(
    config: EnvironmentConfig, observations: Observations, actions: Actions
) -> tuple[Observations, Actions]:
    """The spaces of an environment under the base controller, if any. Raises ConfigError."""
    if config.base_controller is None:
        return observations, actions
    correction = Correction(config, observations, actions)
    return correction.observations, correction.actions


def corrected(config: EnvironmentConfig, simulators: Simulators) -> Simulators:
    """The simulators under the base controller, if any. Their layout must be final. Raises ConfigError."""
    return simulators if config.base_controller is None else cast(Simulators, CorrectedSimulators(config, simulators))


class CorrectedSimulators(Layer):
    """As `Simulators`. Groups may step in threads of their own: each touches only its rows, and their controllers."""

    def __init__(self, config: EnvironmentConfig, simulators: Simulators) -> None:
        super().__init__(simulators)
        self._correction = Correction(config, simulators.observations, simulators.actions)
        self.observations, self.actions = self._correction.observations, self._correction.actions
        self._controllers = self._correction.controllers(simulators.count, checked=True)
        space = simulators.actions.space
        self._base = np.zeros((simulators.count, *(space.shape or ())), space.dtype)

    def reset(self, seed: int) -> Array:
        """As `Simulators.reset`. Raises ConfigError if the controller fails."""
        raw = self._inner.reset(seed)
        self._controllers.forget(np.ones(len(raw), np.bool_))
        self._base[:] = self._controllers.act(raw, where=self._inner.present)
        shown = self._correction.shown(raw, self._base)
        self._transcribe_reset(shown)
        return shown

    def step(self, actions: Array, group: int = 0) -> Step:
        """As `Simulators.step`, for corrections."""
        rows = self._inner.rows(group)
        step = self.take(self._correction.taken(self._base[rows], actions), group)
        self._transcribe_step(step, self.actions.decode(actions), group)
        return step

    def take(self, taken: Array, group: int = 0) -> Step:
        """As `Simulators.take`: these actions include the controller's. It makes no transitions."""
        rows = self._inner.rows(group)
        step = self._inner.take(taken, group)
        step.finals = self._finals(step, rows) if (step.terminated | step.truncated).any() else None
        if step.finals is not None and step.final_observations is not None:
            step.final_observations = step.finals[step.truncated]
        self._controllers.forget(step.over, rows)
        self._base[rows] = self._controllers.act(step.observations, rows, step.present)
        step.observations = self._correction.shown(step.observations, self._base[rows])
        return step

    def _finals(self, step: Step, rows: slice) -> Array:
        """Rows (n, m) with the last observation of each episode that has ended. After a termination nothing acts."""
        last = step.last_observations()
        return self._correction.shown(last, self._controllers.act(last, rows, step.truncated & step.valid))

    def state(self) -> None:
        """A controller cannot be saved."""

    def restore(self, state: object) -> None:
        """Raises ValueError."""
        raise ValueError("the state of a controller cannot be restored")
