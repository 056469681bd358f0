"""Periodic work of the training loop's thread, such as heartbeats during a long update."""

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
    """Makes periodic calls whenever a long computation calls `poll` between its steps."""

    def __init__(self) -> None:
        self._duties: list[_Duty] = []

    def every(self, every_s: float, call: Callable[[], object]) -> None:
        """Have `poll` make `call` each time that `every_s` seconds have passed."""
        self._duties.append(_Duty(call, every_s, time.perf_counter() + every_s))

    def poll(self) -> None:
        """Make the calls that are due."""
        now = time.perf_counter()
        for duty in self._duties:
            if now >= duty.next_s:
                duty.next_s = now + duty.every_s
                duty.call()
