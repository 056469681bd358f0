"""Episodes of several lives, of which the learner may see each as an episode of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Step

# The action with which a game begins its next life.
FIRE = 1


class Lives:
    """The lives of `count` rows, as their vector environment gives them in `info["lives"]`.

    Groups may step in threads of their own: each reads and writes only its own rows.

    Attributes:
        episodic: Whether a lost life ends the learner's return. The episode continues, and its statistics with it.
        fires: Whether FIRE is pressed after a lost life, as some games wait for that.
        left: The lives that each row has (N,).
        fire_next: The rows (N,) in whose next step FIRE replaces the policy's action.
    """

    def __init__(self, count: int, *, episodic: bool, fires: bool) -> None:
        self.episodic = episodic
        self.fires = fires
        self.left = np.zeros(count, np.int64)
        self.fire_next = np.zeros(count, np.bool_)

    def begin(self, rows: slice, info: Mapping[str, Any]) -> None:
        """Take in the info of a reset of these rows."""
        self.fire_next[rows] = False
        if self.episodic and "lives" in info:
            self.left[rows] = info["lives"]

    def with_fire(self, rows: slice, actions: Array) -> Array:
        """Return the actions (n,) of these rows, with FIRE where it is due."""
        due = self.fire_next[rows]
        return np.where(due, FIRE, actions) if np.count_nonzero(due) else actions

    def follow(self, rows: slice, step: Step, info: Mapping[str, Any]) -> None:
        """Terminate the rows of a step that have lost a life, and mark those as not valid in which FIRE was pressed."""
        lost = np.zeros_like(step.valid)
        if "lives" in info:
            lost = (info["lives"] < self.left[rows]) & step.valid & ~step.over
            self.left[rows] = info["lives"]
        step.terminated = step.terminated | lost
        if self.fires:
            step.valid = step.valid & ~self.fire_next[rows]
            self.fire_next[rows] = lost
