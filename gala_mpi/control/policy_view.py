"""The environment as a policy sees it in training: disturbed, and behind the stages of its controller."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import numpy as np

from gala_mpi.control.disturbed import GroupDisturbances, check_disturbable
from gala_mpi.control.stages import Stages
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.layer import Layer
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.envs.steps import Bools
from gala_mpi.settings import EnvironmentConfig


def policy_spaces(
    config: EnvironmentConfig, observations: Observations, actions: Actions
) -> tuple[Observations, Actions]:
    """What the network sees and gives in an environment of these spaces. Raises ConfigError."""
    stages = Stages(config, observations, actions)
    return stages.observations, stages.actions


def policy_view(config: EnvironmentConfig, simulators: Simulators) -> Simulators:
    """The simulators with those spaces. Their layout must be final. Raises ConfigError."""
    stages = Stages(config, simulators.observations, simulators.actions)
    if config.disturb:
        check_disturbable(simulators)
    elif stages.is_empty:
        return simulators
    return cast(Simulators, PolicyView(simulators, stages, disturbs=config.disturb))


class PolicyView(Layer):
    """`Simulators` that show what the network sees, and take what it chooses. Transitions hold those two as well.

    Groups may step in threads of their own: each touches only its own rows, base controllers and disturbances.
    """

    def __init__(self, simulators: Simulators, stages: Stages, *, disturbs: bool) -> None:
        super().__init__(simulators)
        self.observations = stages.observations
        self.actions = stages.actions
        self.history = stages.history
        self.rate_limit = stages.limit
        self._stages = stages
        self._disturbs = disturbs
        self._disturbances: list[GroupDisturbances] = []
        count = simulators.count
        self._controllers = stages.correction.controllers(count) if stages.correction else None
        space = stages.applied.space
        self._base = np.zeros((count, *(space.shape or ())), space.dtype)
        self._states = stages.start(count)
        self._inputs = np.zeros((count, *self.observations.shape), self.observations.dtype)

    def reset(self, seed: int) -> Array:
        """Start an episode in every simulator. The seed fixes the disturbances too. Raises ConfigError."""
        observations = self._inner.reset(seed)
        if self._disturbs:
            groups = range(len(self._inner.groups))
            self._disturbances = [GroupDisturbances(self._inner, group, seed) for group in groups]
        begins = np.ones(len(observations), np.bool_)
        inputs = self._observe(slice(None), observations, begins, self._inner.present)
        self._transcribe_reset(inputs)
        return inputs

    def step(self, actions: Array, group: int = 0) -> Step:
        """Take the network's rows `actions` (n, k) in the simulators of a group."""
        rows = self._inner.rows(group)
        chosen = self.actions.decode(actions)
        applied, self._states[rows] = self._stages.act(self._states[rows], self._inputs[rows], self._base[rows], chosen)
        if self._disturbs:
            step = self._inner.take(self._disturbances[group].actuators.arriving(applied), group)
            self._disturbances[group].follow(step)
        else:
            # An environment may change its action in place.
            step = self._inner.take(applied.copy(), group)
        if (step.terminated | step.truncated).any():
            self._observe_finals(rows, step)
        step.observations = self._observe(rows, step.observations, step.over, step.present)
        self._transcribe_step(step, chosen, group)
        return step

    def _observe(self, rows: slice, observations: Array, begins: Bools, present: Bools | None) -> Array:
        """Return the network's next inputs. The rows in which an episode `begins` forget the one before."""
        self._states[rows][begins] = 0
        if self._controllers:
            self._controllers.forget(begins, rows)
            self._base[rows] = self._controllers.act(observations, rows, present)
        inputs: Array = self._stages.observe(self._states[rows], observations, self._base[rows])
        self._inputs[rows] = inputs
        return inputs

    def _observe_finals(self, rows: slice, step: Step) -> None:
        """Pass the last observations of episodes through the stages. After a termination no base controller acts."""
        last = step.last_observations()
        base = self._controllers.act(last, rows, step.truncated & step.valid) if self._controllers else None
        step.finals = self._stages.observe(self._states[rows], last, base)
        if step.final_observations is not None:
            step.final_observations = step.finals[step.truncated]

    def state(self) -> dict[str, Array] | None:
        """Return all that the next step depends on, or None: base controllers and disturbances cannot be saved."""
        state = None if self._controllers or self._disturbs else self._inner.state()
        return None if state is None else state | {name: own.copy() for name, own in self._own_state().items()}

    def restore(self, state: Mapping[str, Array]) -> None:
        """Take over what `state` gave, after a reset. Raises ValueError if it is that of other simulators."""
        if self._controllers or self._disturbs:
            raise ValueError("the state of a base controller or of disturbances cannot be restored")
        own = self._own_state()
        for name, values in own.items():
            stored = state.get(name)
            if stored is None or stored.shape != values.shape or not np.isfinite(stored).all():
                raise ValueError(f"the state has no {name.replace('_', ' ')} of these simulators")
        self._inner.restore({name: values for name, values in state.items() if name not in own})
        for name, values in own.items():
            values[:] = state[name]
        if self.transcriber:
            self.transcriber.shown[:] = self._inputs.reshape(len(self._inputs), -1)[
                :, : self.transcriber.shown.shape[1]
            ]

    def _own_state(self) -> dict[str, Array]:
        """Return views by their names in a checkpoint. The history's next state follows from the windows."""
        own = {}
        if self.history:
            own["windows"] = self._inputs
        if self.rate_limit:
            own["last_actions"] = self._states[:, self._stages.limit_columns]
            own["limited_observations"] = self._inputs[:, : self._stages.extended.shape[0]]
        return own or {"observations_in_view": self._inputs}
