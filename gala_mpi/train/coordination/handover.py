"""Who may touch a rank's parts: the loop, or the heartbeat thread while the loop is away in a long call. Local.

The loop holds one lock throughout. It releases it only for a step of the simulators, a callback and an all-reduce. So
the parts need no locks of their own, and the thread finds parameters and optimiser between two of their steps.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from gala_mpi import _native

if TYPE_CHECKING:
    from gala_mpi.envs.environments import Simulators, Step
    from gala_mpi.envs.spaces import Array
    from gala_mpi.mpi.waiting import Watchdog

LOOK_EVERY_S = 0.1
# A shorter step without a look of the thread may just be a busy machine.
BLOCKING_S = 2.0
STUCK = "the heartbeat thread: the file system or the MPI library has not answered"


class RolloutAbandonedError(Exception):
    """The run is to stop, and cannot wait for the end of a long rollout."""


class Handover:
    """Made by the loop's thread, which is away within `with handover:`. Does not nest.

    The loop waits `timeout_s` at most to come back. The thread has no deadline itself: a simulator may hold the GIL.
    """

    def __init__(self, watchdog: Watchdog, timeout_s: float) -> None:
        self._watchdog, self._timeout_s = watchdog, timeout_s
        self.lock = threading.RLock()
        self.lock.acquire()
        self.absences = self.looks = 0
        """How often the loop has gone away, and how often the thread has looked for it."""
        self.waiting = False
        """Whether the loop waits for other ranks."""
        self.abandon = False
        """Whether to begin no further step."""
        self.blocked_s = 0.0
        """Duration of the last step of the simulators, if the thread could not run in it; else 0."""
        self.step_s = deque([0.0], maxlen=5)
        """Durations of the last steps of the simulators."""

    def __enter__(self) -> None:
        self.absences += 1
        self.lock.release()

    def __exit__(self, *error: object) -> None:
        self._acquire()

    def _acquire(self) -> None:
        if not self.lock.acquire(blocking=False):
            with self._watchdog.excusing(self._timeout_s, STUCK):
                self.lock.acquire()

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Touch the parts from a callback."""
        self._acquire()
        try:
            yield
        finally:
            self.lock.release()

    @contextlib.contextmanager
    def limit(self, timeout_s: float, complaint: str) -> Iterator[None]:
        """Wait in a collective call. The deadline moves on while another rank is at work on a long update."""
        self.waiting = True
        try:
            with self._watchdog.limit(timeout_s, complaint, renewed=True), self:
                yield
        finally:
            self.waiting = False


class AttendedSimulators:
    """Simulators during whose steps the loop is away."""

    def __init__(self, simulators: Simulators, handover: Handover) -> None:
        self._simulators, self._handover = simulators, handover

    def __getattr__(self, name: str) -> Any:
        return getattr(self._simulators, name)

    def step(self, actions: Array, group: int = 0) -> Step:
        """As `Simulators.step`. Raises RolloutAbandonedError."""
        handover = self._handover
        if handover.abandon:
            raise RolloutAbandonedError
        # The first clock leaves out suspensions, but is too coarse for one step.
        begin_s, exact_s, looks = _native.running_s(), time.monotonic(), handover.looks
        with handover:
            step = self._simulators.step(actions, group)
        took_s = _native.running_s() - begin_s
        handover.step_s.append(time.monotonic() - exact_s)
        blocked = took_s >= BLOCKING_S and (handover.looks - looks) * LOOK_EVERY_S < took_s / 4
        handover.blocked_s = took_s if blocked else 0.0
        return step
