"""The base of all that wraps a rank's simulators, such as the policy's view of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Bools, Episode, Step
from gala_mpi.envs.transitions import Transcriber


class Layer(Simulators):
    """`Simulators` that pass every call on to the `inner` ones. A subclass overrides what it changes."""

    def __init__(self, inner: Simulators) -> None:
        self._inner = inner
        self.groups = inner.groups
        self.count = inner.count
        self.agents = inner.agents
        self.observations = inner.observations
        self.actions = inner.actions
        self.chain = inner.chain
        self.checks = inner.checks
        self.supervisor = inner.supervisor
        self.isolated = inner.isolated
        self.transcriber: Transcriber | None = None

    @property
    def first(self) -> Array | None:
        """The environment's own observations of the last reset."""
        return self._inner.first

    @property
    def present(self) -> Bools | None:
        """Which rows (N,) have an agent now; None stands for all."""
        return self._inner.present

    @property
    def oldest_episode(self) -> int:
        """The steps of the longest episode under way."""
        return self._inner.oldest_episode

    @property
    def under_way(self) -> list[Episode]:
        """The unfinished episodes, one of each simulator, as they stand."""
        return self._inner.under_way

    def reset(self, seed: int) -> Array:
        """Start an episode in every simulator, and return the observations (N, ...)."""
        return self._inner.reset(seed)

    def step(self, actions: Array, group: int = 0) -> Step:
        """Take the rows `actions` (n, k) of a policy in the simulators of a group."""
        return self._inner.step(actions, group)

    def take(self, actions: Array, group: int = 0) -> Step:
        """Step a group with actions (n, ...) in the environment's own units."""
        return self._inner.take(actions, group)

    def pause(self, paused: Bools) -> None:
        """Pause the marked simulators."""
        self._inner.pause(paused)

    def state(self) -> dict[str, Array] | None:
        """Return all that the next step depends on, by names, or None if the simulators cannot be saved."""
        return self._inner.state()

    def restore(self, state: Mapping[str, Array]) -> None:
        """Take over what `state` gave, after a reset. Raises ValueError if it is that of other simulators."""
        self._inner.restore(state)

    def close(self) -> None:
        """Free the simulators."""
        self._inner.close()
        self.groups = ()

    def _transcribe_reset(self, observations: Array) -> None:
        if self.transcriber:
            self.transcriber.begin(observations)

    def _transcribe_step(self, step: Step, actions: Array, group: int) -> None:
        if self.transcriber:
            step.transitions = self.transcriber.note(self.rows(group), actions, step.raw_rewards, step, step.finals)


LayerT = TypeVar("LayerT", bound=Layer)


def find_layer(simulators: Simulators, layer_class: type[LayerT]) -> LayerT | None:
    """Return the outermost layer of this class around some simulators, if there is one."""
    while isinstance(simulators, Layer):
        if isinstance(simulators, layer_class):
            return simulators
        simulators = simulators._inner
    return None
