"""Simulators of an evaluation, which rest once their episode is over: they get neither a reset nor a step. Local.

A vector environment begins a new episode wherever one ends, and steps all its simulators. With a costly solver that
can double the price of an evaluation. ALE's vector and an environment's own one can only step as a whole, so they
play on unobserved.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np

from gala_mpi.envs.rows import Failure, Info, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.vector_env import CLOSED, SerialVectorEnv


def rest(vector: object, indices: Collection[int]) -> None:
    """Let these simulators of a vector rest, and wake the others. From now on each rests when its episode ends."""
    if isinstance(vector, SerialVectorEnv) and not isinstance(vector, _Resting):
        # Training's vectors stay as they are: their step is tuned for environments that take microseconds.
        vector.__class__ = _resting_kind(type(vector))
    if (method := getattr(vector, "rest", None)) is not None:
        method(indices)


@functools.cache
def _resting_kind(kind: Any) -> Any:
    return type(kind.__name__, (_Resting, kind), {})


class _Resting(SerialVectorEnv):
    """Mixed into a SerialVectorEnv or a subclass. A resting row shows a constant, and has no reward and no flag."""

    def rest(self, indices: Collection[int]) -> None:
        self._resting = set(indices)
        # Within the space's bounds, and with a mask that allows every action.
        self._constant = np.clip(1, *self.observations.bounds).reshape(self.observations.shape)

    def rebuild(self, indices: range, restarts: Sequence[int]) -> list[Failure]:
        self._resting -= set(indices)
        return super().rebuild(indices, restarts)

    def begin(self, indices: range, seeds: Sequence[int | None]) -> tuple[Array, Info]:
        with self._hidden():
            observations, info = super().begin(indices, seeds)
        self._fill(observations)
        return observations, info

    def step(self, actions: Array) -> Stepped:
        with self._hidden():
            stepped = super().step(actions)
        self._fill(stepped[0])
        return stepped

    @contextlib.contextmanager
    def _hidden(self) -> Iterator[None]:
        """Take the resting out of `envs`, where a vector of solvers finds whom to send requests."""
        envs = self.envs
        self.envs = [CLOSED if index in self._resting else env for index, env in enumerate(envs)]
        try:
            yield
        finally:
            self.envs = envs

    def _fill(self, observations: Array) -> None:
        for index in self._resting:
            observations[self.rows_of(range(index, index + 1))] = self._constant

    def _step_each(self, pending: Iterator[tuple[int, Any]], actions: Array, stepped: Stepped) -> None:
        super()._step_each((one for one in pending if one[1] is not CLOSED), actions, stepped)

    def _step_teams(self, pending: Iterator[tuple[int, Any]], actions: Array, stepped: Stepped) -> None:
        super()._step_teams((one for one in pending if one[1] is not CLOSED), actions, stepped)

    def _end(self, index: int, observations: Array, info: Info) -> None:
        self._resting.add(index)
        super()._end(index, observations, info)

    def _begin(self, index: int, observations: Array, info: Info, **given: Any) -> None:
        if index not in self._resting:
            super()._begin(index, observations, info, **given)

    def _reset_together(self, seeded: Sequence[tuple[Any, int | None]]) -> None:
        """Of solvers. A reset without a seed is the one that follows an episode."""
        super()._reset_together([one for one in seeded if one[1] is not None])  # type: ignore[misc]
