"""Transitions that were read from disk, and which of them no checkpoint has learned from.

A resume learns from those and adds them to the statistics, but only once: the checkpoint's parameters and statistics
hold all the others already.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.base import Earlier
from gala_mpi.learning.algorithms.off_policy.replay import ReplayBuffer
from gala_mpi.learning.algorithms.off_policy.scales import Scales

# In checkpoints: the steps that are yet to be learned from, and the checksum of each known source of --replay-from.
BACKLOG = "backlog"
SOURCES = "sources"
# Whether the backlog is only that of the newest steps, as at the end of any run whose simulators step meanwhile.
KEPT_UP = "kept_up"


class _Source(NamedTuple):
    """The transitions (n,) of one --replay-from, with the `ages` (n,) that the replay has found for them."""

    rows: Array
    ages: Array
    checksum: int


class Credit:
    """Puts the transitions from disk into the replay, and knows which of them no checkpoint has learned from.

    A resume learns from those and adds them to the statistics, but only once: the checkpoint's parameters and
    statistics hold all the others already.
    """

    def __init__(self, earlier: Earlier, replay: ReplayBuffer) -> None:
        self._new_sources = [_Source(rows, replay.pin(rows), zlib.crc32(rows.data)) for rows in earlier.prior]
        self._checksums = {source.checksum for source in self._new_sources}
        self._own_rows = earlier.own
        self._own_ages = replay.add(earlier.own)
        self._new_own_steps = earlier.unlearned
        self.stored_steps = earlier.steps + replay.pinned
        self.has_kept_up = False
        """Whether the checkpoint's learner had kept up with its simulators, and no transition has been added since."""

    @property
    def unlearned_steps(self) -> int:
        """The number of stored transitions that are new to the parameters."""
        return self._new_own_steps + sum(len(source.rows) for source in self._new_sources)

    def count_in(self, scales: Scales) -> None:
        """Add the new transitions to the statistics, and let go of them. Further calls do nothing."""
        if not self._new_sources and not len(self._own_rows):
            return
        for source in self._new_sources:
            if len(source.rows):
                scales.count(source.rows, source.ages)
        newest_first = self._own_rows[::-1][: self._new_own_steps]
        if len(newest_first):
            scales.count(newest_first, self._own_ages[::-1][: self._new_own_steps])
        self._new_sources = []
        self._new_own_steps = 0
        # An empty slice would keep the whole array alive.
        self._own_rows = self._own_rows[:0].copy()

    def state(self, backlog: int, *, keeps_up: bool) -> dict[str, Array]:
        """Return what a checkpoint holds, given the `backlog` of transitions that the learner has yet to learn from."""
        # Until they are counted the statistics lack the new sources. So those stay new, and out of the backlog.
        known = self._checksums - {source.checksum for source in self._new_sources}
        if self._new_sources:
            backlog = self._new_own_steps
        return {
            BACKLOG: np.array([backlog]),
            SOURCES: np.array(sorted(known), np.int64),
            KEPT_UP: np.array([keeps_up], np.int64),
        }

    def restore(self, state: Mapping[str, Array]) -> None:
        """Leave out the sources that a checkpoint knows, and take over its backlog. Call this before `count_in`."""
        backlog = state.get(BACKLOG)
        if backlog is None or backlog.dtype != np.int64:
            return
        known = state.get(SOURCES, ())
        self._new_sources = [source for source in self._new_sources if source.checksum not in known]
        self.has_kept_up = bool(np.any(state.get(KEPT_UP, 0))) and not self.unlearned_steps
        self._new_own_steps += int(backlog.sum())
