"""Periodic work of the training loop's thread, such as heartbeats: an update may be long. Local."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass


@dataclass
class _Duty:
    call: Callable[[], object]
    every_s: float
    next_s: float


class Poller:
    """Long computations call `poll` between their steps."""

    def __init__(self) -> None:
        self._duties: list[_Duty] = []

    def every(self, every_s: float, call: Callable[[], object]) -> None:
        """Have `poll` make the call each time that so many seconds have passed."""
        self._duties.append(_Duty(call, every_s, time.perf_counter() + every_s))

    def poll(self) -> None:
        """Make the calls that are due."""
        now = time.perf_counter()
        for duty in self._duties:
            if now >= duty.next_s:
                duty.next_s = now + duty.every_s
                duty.call()
