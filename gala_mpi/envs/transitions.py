"""Raw transitions: what simulators showed, took and gave, in their own units. Local."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.envs.steps import Step


def transition_type(observations: Observations, actions: Actions) -> np.dtype[np.void]:
    """One row. A `trajectory` is that of one agent in one simulator, over all its episodes, and `step` counts in it."""
    seen, taken = observations.unmasked, actions.space
    fields: list[Any] = [
        ("trajectory", "<i8"),
        ("step", "<i8"),
        ("observation", seen.dtype, (math.prod(seen.shape),)),
        ("next_observation", seen.dtype, (math.prod(seen.shape),)),
        ("action", taken.dtype, (actions.count,)),
        ("reward", "<f8"),
        ("terminated", "?"),
        ("truncated", "?"),
    ]
    return np.dtype(fields)


class Transcriber:
    """Makes the transitions of `count` agents, whose trajectories are numbered from `first` on.

    Groups may step in threads of their own: each reads and writes only its own rows.
    """

    def __init__(self, row: np.dtype[np.void], count: int, first: int = 0) -> None:
        self._open = np.zeros(count, row)
        self.keep: Callable[[Array], object] = lambda rows: None
        """Gets them as soon as they are made."""
        self._open["trajectory"] = first + np.arange(count)
        self.skipped = np.zeros(count, np.int64)
        """Steps of each agent that gave no transition."""
        self.shown: Array = self._open["observation"]
        """What each agent sees now."""

    def begin(self, observations: Array) -> None:
        """After a reset. The gap in the steps keeps the episodes apart."""
        self.shown[:] = self._flat(observations)
        self._open["step"] += 1

    def note(self, rows: slice, taken: Array, rewards: Array, step: Step, finals: Any) -> Array:
        """The valid transitions of a step of these `rows`. `finals` may hold observations hidden by a reset."""
        found = self._open[rows].copy()
        self._open["step"][rows] += 1
        self.shown[rows] = found["next_observation"] = self._flat(step.observations)
        found["action"], found["reward"] = taken.reshape(len(found), -1), rewards
        found["terminated"], found["truncated"] = step.terminated, step.truncated
        for row in np.flatnonzero(step.terminated | step.truncated) if finals is not None else ():
            if finals[row] is not None:
                found["next_observation"][row] = self._flat(np.asarray(finals[row])[None])
        if step.present is not None:
            # One of several agents need not show anything once it has terminated.
            found["next_observation"][step.terminated] = found["observation"][step.terminated]
        self.skipped[rows] += ~step.valid
        self.keep(valid := found[step.valid])
        return valid

    def _flat(self, observations: Array) -> Array:
        """Without action masks."""
        return observations.reshape(len(observations), -1)[:, : self.shown.shape[1]]
