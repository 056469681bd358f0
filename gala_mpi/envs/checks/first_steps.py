"""Warnings that the first resets, steps and episodes of a rank's simulators give. Each is given at most once."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from gala_mpi.envs.checks.faint_signals import PolicySignals
from gala_mpi.envs.spaces import Array, Observations

BOTH_FLAGS = (
    "the environment sets both terminated and truncated, which counts as terminated: no value is bootstrapped. At a "
    "time limit set only truncated, unless the episode really ends there"
)
log = logging.getLogger(__name__)


class FirstStepChecks:
    """The checks of simulators that step in a number of `groups`, and each have a number of `agents`.

    Observations are always compared with their space. The other checks run only where they are asked for, so that
    one rank warns for all.

    Attributes:
        outside_space: Which simulator began with a value outside its space, if one did. The first step logs it.
        watches_steps: Whether `after_step` still has work to do.
    """

    def __init__(self, groups: int, agents: int) -> None:
        self.outside_space: str | None = None
        self.watches_steps = True
        self._agents = agents
        # The first step of each group is compared with the space.
        self._comparisons_left = groups
        self._signals: PolicySignals | None = None
        self._watches_flags = False
        self._rows_with_both_flags = 0
        self._awaited_keys: Sequence[str] = ()

    def skip_bounds(self) -> None:
        """Do not compare observations with their space, as other simulators warn of that."""
        self._comparisons_left = 0

    def watch_flags(self) -> None:
        """Warn if the first truncations all terminate too."""
        self._watches_flags = True

    def watch_signals(self, signals: PolicySignals) -> None:
        """Give `signals` the first observations of group 0."""
        self._signals = signals
        self.watches_steps = True

    def await_keys(self, keys: Sequence[str]) -> None:
        """Warn of those keys of --log-info that the first whole episode does not give."""
        self._awaited_keys = keys

    def after_reset(self, space: Observations, observations: Array, numbers: Array) -> None:
        """Look at the first `observations` (N, ...). Row i is of simulator `numbers[i]`."""
        if self._comparisons_left:
            self.outside_space = _outside(space, observations, numbers)

    def after_step(self, space: Observations, observations: Array, numbers: Array, group: int) -> None:
        """Check the observations of a group's step.

        Args:
            space: What a row shows.
            observations: The group's rows, (n, ...).
            numbers: The number of each row's simulator.
            group: The group's number.
        """
        if self._signals and not group and not self._signals.note(observations):
            self._signals = None
        # Good environments leave their space now and then. What is wrong with a space shows at once.
        if self._comparisons_left > 0:
            self._comparisons_left -= 1
            if outside := self.outside_space or _outside(space, observations, numbers):
                self._comparisons_left = 0
                log.warning("%s: inputs may be scaled by its bounds, so give it the true ones", outside)
        self.watches_steps = self._signals is not None or self._comparisons_left > 0

    def note_flags(self, terminated: Array, truncated: Array) -> None:
        """Look at the flags (n,) as the environment gave them. A single episode may have both by chance."""
        if not self._watches_flags:
            return
        self._watches_flags = bool(terminated[truncated].all())
        self._rows_with_both_flags += int(truncated.sum())
        if self._watches_flags and self._rows_with_both_flags > self._agents:
            self._watches_flags = False
            log.warning(BOTH_FLAGS)

    def note_episode(self, values: Mapping[str, Any]) -> None:
        """Look at the user's metrics of an episode that no restart has broken."""
        for key in self._awaited_keys:
            if key not in values:
                log.warning("--log-info: the first episode gave no finite number as info[%r]; check the key", key)
        self._awaited_keys = ()


def _outside(space: Observations, observations: Array, numbers: Array) -> str | None:
    if (outside := space.outside(observations)) is None:
        return None
    row, what = outside
    return f"simulator {numbers[row]} of this rank gave an observation outside its space ({what})"
