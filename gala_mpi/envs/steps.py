"""What stepping gives: the rows of each step, and the totals of whole episodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

Bools = npt.NDArray[np.bool_]


@dataclass(frozen=True)
class Episode:
    """A finished episode: its simulator, the sum of its unclipped rewards, and its length in agent steps.

    Of several agents the return is the mean over those that took part, and the length counts the simulator's steps.
    """

    env_index: int
    episode_return: float
    length: int
    values: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The user's metrics: those of `is_success` and the keys of --log-info that the episode gave. All are finite."""
    broken: bool = False
    """Whether a restart of its simulator has truncated it."""


@dataclass
class Step:
    """What one step of N simulators gave; arrays are (N,) but for the observations (N, ...).

    `valid` is False where the policy's action was not taken: such a row belongs in no loss. A row is never
    both terminated and truncated. `over` is True where a whole episode, and not only a life, has ended and
    `observations` shows the next one's first: what a policy remembers, it forgets there. `final_observations`
    holds, for the truncated rows in order, the observation to bootstrap from.

    A step that a restart has broken is truncated and not valid: the return before it bootstraps from this row's own
    value, and its final observation means nothing. `present` is False where no agent is there to see the observation;
    None stands for all True. Arrays must not be changed.
    """

    observations: npt.NDArray[Any]
    rewards: npt.NDArray[np.float32]
    terminated: Bools
    truncated: Bools
    valid: Bools
    over: Bools
    final_observations: npt.NDArray[Any] | None
    episodes: list[Episode] = field(default_factory=list)
    present: Bools | None = None
    transitions: npt.NDArray[np.void] | None = None
    """The valid rows as raw transitions, if the simulators have a `transcriber`."""
    applied_actions: npt.NDArray[Any] | None = None
    """In an evaluation: the actions as the environment got them."""
    raw_rewards: Any = None
    finals: Any = None
    """As the vector gave them: rewards, and by row the last observation that a reset hides, or None."""

    # BEGIN OLD NAMES
    @property
    def taken(self) -> Any:
        """Old."""
        return self.applied_actions

    # END OLD NAMES
    def last_observations(self) -> npt.NDArray[Any]:
        """Return a copy of `observations`, in which each episode that has ended shows its last one."""
        last = self.observations.copy()
        for row in np.flatnonzero(self.terminated | self.truncated) if self.finals is not None else ():
            if self.finals[row] is not None:
                last[row] = self.finals[row]
        return last


class Totals:
    """The episodes under way in `count` rows, of which each simulator has one for each of its `agents`.

    The caller adds each step to the arrays, which are all (N,).

    Attributes:
        returns: The sum of each row's unclipped rewards.
        lengths: The steps of each row's simulator.
        took_part: Whether the row's agent has acted. It is kept only for several agents.
    """

    def __init__(self, count: int, agents: int) -> None:
        self.returns = np.zeros(count)
        self.lengths = np.zeros(count, np.int64)
        self.took_part = np.zeros(count, np.bool_)
        self._agents = agents

    def clear(self, rows: slice) -> None:
        """Begin new episodes in these rows."""
        self.returns[rows] = 0
        self.lengths[rows] = 0
        self.took_part[rows] = False

    def so_far(self, number: int, values: Mapping[str, float], *, broken: bool = False) -> Episode:
        """Return the episode of a simulator as it stands, with the user's metrics `values`."""
        if self._agents == 1:
            return Episode(number, float(self.returns[number]), int(self.lengths[number]), values, broken)
        rows = self._simulator_rows(number)
        mean_return = float(self.returns[rows].sum() / max(self.took_part[rows].sum(), 1))
        return Episode(number, mean_return, int(self.lengths[rows.start]), values, broken)

    def finish(self, number: int, values: Mapping[str, float], *, broken: bool) -> Episode:
        """Return the finished episode of a simulator, with the user's metrics `values`, and begin its next one."""
        episode = self.so_far(number, values, broken=broken)
        self.clear(self._simulator_rows(number))
        return episode

    def _simulator_rows(self, number: int) -> slice:
        return slice(number * self._agents, (number + 1) * self._agents)
