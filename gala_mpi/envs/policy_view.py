"""The environment as a policy sees it: disturbed, under its base controller and rate limit, with its history. Local."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.corrected import corrected
from gala_mpi.envs.disturbed import disturbed
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.history import History
from gala_mpi.envs.layer import Layer
from gala_mpi.envs.rate_limit import LimitedSimulators, RateLimit, limited_spaces
from gala_mpi.envs.spaces import Actions, Array, Observations

# Their name in the state of the simulators.
WINDOWS = "windows"


def policy_spaces(
    config: EnvironmentConfig, observations: Observations, actions: Actions
) -> tuple[Observations, Actions]:
    """What the network sees and gives in an environment of these spaces. Raises ConfigError."""
    observations, actions = limited_spaces(config, observations, actions)
    history = History.of(config, observations, actions)
    return observations if history is None else history.observations, actions


def policy_view(config: EnvironmentConfig, simulators: Simulators) -> Simulators:
    """The simulators with those spaces. Their layout must be final. Raises ConfigError."""
    limit = RateLimit.of(config, simulators.observations, simulators.actions)
    simulators = corrected(config, disturbed(config, simulators))
    if limit:
        simulators = cast(Simulators, LimitedSimulators(limit, simulators))
    history = History.of(config, simulators.observations, simulators.actions)
    return simulators if history is None else cast(Simulators, HistorySimulators(history, simulators))


class HistorySimulators(Layer):
    """As `Simulators`, but they show windows. Groups may step in threads of their own: each touches only its rows."""

    def __init__(self, history: History, simulators: Simulators) -> None:
        super().__init__(simulators)
        self.history = history
        self.observations = history.observations
        self._shown = np.zeros((simulators.count, *self.observations.shape), np.float32)

    def reset(self, seed: int) -> Array:
        """As `Simulators.reset`."""
        shown = self.history.shown(self.history.start(len(self._shown)), self._inner.reset(seed))
        self._shown[:] = shown
        self._transcribe_reset(shown)
        return shown

    def step(self, actions: Array, group: int = 0) -> Step:
        """As `Simulators.step`. The last window of an episode is still that episode's."""
        rows = self._inner.rows(group)
        taken = self._inner.actions.decode(actions)
        states = self.history.after(self._shown[rows], taken)
        step = self._inner.step(actions, group)
        if (step.terminated | step.truncated).any():
            step.finals = self.history.shown(states, step.last_observations())
            if step.final_observations is not None:
                step.final_observations = step.finals[step.truncated]
        states[step.over] = 0
        step.observations = self.history.shown(states, step.observations)
        self._shown[rows] = step.observations
        self._transcribe_step(step, taken, group)
        return step

    def state(self) -> dict[str, Array] | None:
        """As `Simulators.state`, with the windows."""
        state = self._inner.state()
        return None if state is None else state | {WINDOWS: self._shown.copy()}

    def restore(self, state: Mapping[str, Array]) -> None:
        """As `Simulators.restore`."""
        shown = state.get(WINDOWS)
        if shown is None or shown.shape != self._shown.shape or not np.isfinite(shown).all():
            raise ValueError("the state has no windows of these simulators")
        self._inner.restore({name: values for name, values in state.items() if name != WINDOWS})
        self._shown[:] = shown
        if self.transcriber:
            self.transcriber.shown[:] = shown[:, : self.history.layout.size]
