"""Raw transitions: what simulators showed, took and gave, in their own units."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.envs.steps import Step


def transition_type(observations: Observations, actions: Actions) -> np.dtype[np.void]:
    """Return the type of a raw transition: what a simulator showed, took and gave, in its own units.

    A `trajectory` is that of one agent in one simulator, over all its episodes, and `step` counts in it.
    """
    unmasked = observations.unmasked
    action_space = actions.space
    fields: list[Any] = [
        ("trajectory", "<i8"),
        ("step", "<i8"),
        ("observation", unmasked.dtype, (math.prod(unmasked.shape),)),
        ("next_observation", unmasked.dtype, (math.prod(unmasked.shape),)),
        ("action", action_space.dtype, (actions.count,)),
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
        self.observations: Array = self._open["observation"]
        """What each agent sees now."""

    # BEGIN OLD NAMES
    @property
    def shown(self) -> Array:
        """Old."""
        return self.observations

    # END OLD NAMES
    def begin(self, observations: Array) -> None:
        """Take in the observations of a reset. A gap in the steps keeps the episodes apart."""
        self.observations[:] = self._flat(observations)
        self._open["step"] += 1

    def note(self, rows: slice, actions: Array, rewards: Array, step: Step, finals: Any) -> Array:
        """Return the valid transitions of a group's step, and pass them to `keep`.

        Args:
            rows: The group's rows.
            actions: What they have taken, (n, ...).
            rewards: The unclipped rewards (n,).
            step: What they have given.
            finals: By row, the last observation that a reset hides, or None.
        """
        transitions = self._open[rows].copy()
        self._open["step"][rows] += 1
        self.observations[rows] = transitions["next_observation"] = self._flat(step.observations)
        transitions["action"] = actions.reshape(len(transitions), -1)
        transitions["reward"] = rewards
        transitions["terminated"] = step.terminated
        transitions["truncated"] = step.truncated
        for row in np.flatnonzero(step.terminated | step.truncated) if finals is not None else ():
            if finals[row] is not None:
                transitions["next_observation"][row] = self._flat(np.asarray(finals[row])[None])
        if step.present is not None:
            # One of several agents need not show anything once it has terminated.
            transitions["next_observation"][step.terminated] = transitions["observation"][step.terminated]
        self.skipped[rows] += ~step.valid
        self.keep(valid := transitions[step.valid])
        return valid

    def _flat(self, observations: Array) -> Array:
        """Flatten the rows, and drop their action masks."""
        return observations.reshape(len(observations), -1)[:, : self.observations.shape[1]]
