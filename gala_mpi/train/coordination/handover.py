"""The state lock, which decides whether the training loop or the heartbeat thread may touch a rank's state.

The loop holds the lock throughout. It releases it only for a step of the simulators, a callback and an all-reduce. So
nothing else needs a lock of its own, and the thread finds parameters and optimiser between two of their steps.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

from gala_mpi import _native
from gala_mpi.envs.layer import Layer
from gala_mpi.train.rank import RankDeadlines

if TYPE_CHECKING:
    from gala_mpi.envs.environments import Simulators, Step
    from gala_mpi.envs.spaces import Array

HEARTBEAT_EVERY_S = 0.1
# If the heartbeat thread does not run within a shorter step, the machine may just be busy.
BLOCKING_S = 2.0


class RolloutAbandonedError(Exception):
    """The run is to stop, and cannot wait for the end of a long rollout."""


class StateLock:
    """The lock on a rank's state. The loop's thread makes it, and holds it from then on.

    The loop has a deadline to get the lock back. The heartbeat thread has none, since a simulator may hold the GIL.

    Attributes:
        mutex: The lock itself, which the heartbeat thread tries to acquire.
        released: The context in which the loop does not hold the lock. It does not nest.
        releases: How often the loop has released the lock. The loop writes it.
        wakeups: How often the heartbeat thread has woken. That thread writes it.
        waiting: Whether the loop waits for other ranks.
        abandon: Whether the loop is to begin no further step of the simulators.
        blocked_s: The duration of the simulators' last step if the heartbeat thread could not run in it, else 0.
        step_s: The durations of the simulators' last steps.
    """

    def __init__(self, deadlines: RankDeadlines) -> None:
        self._deadlines = deadlines
        self.mutex = threading.RLock()
        self.mutex.acquire()
        self.released = _Released(self)
        self.releases = 0
        self.wakeups = 0
        self.waiting = False
        self.abandon = False
        self.blocked_s = 0.0
        self.step_s = deque([0.0], maxlen=5)

    def acquire(self) -> None:
        """Take the lock, waiting for the heartbeat thread if it has it."""
        if not self.mutex.acquire(blocking=False):
            with self._deadlines.files("the heartbeat thread: the file system or the MPI library has not answered"):
                self.mutex.acquire()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Hold the lock within a callback, so as to touch the rank's state."""
        self.acquire()
        try:
            yield
        finally:
            self.mutex.release()

    @contextlib.contextmanager
    def limit(self, timeout_s: float, message: str) -> Iterator[None]:
        """Release the lock for a collective call, whose deadline moves on while another rank works on a long update."""
        self.waiting = True
        try:
            with self._deadlines.collective(timeout_s, message), self.released:
                yield
        finally:
            self.waiting = False


class _Released:
    # A class, since a generator's context would cost a microsecond more in each step of the simulators.
    def __init__(self, lock: StateLock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        self._lock.releases += 1
        self._lock.mutex.release()

    def __exit__(self, *error: object) -> None:
        self._lock.acquire()


class UnlockingSimulators(Layer):
    """Simulators that release the state lock for each step, and time it."""

    def __init__(self, simulators: Simulators, lock: StateLock) -> None:
        super().__init__(simulators)
        self._lock = lock

    def step(self, actions: Array, group: int = 0) -> Step:
        """Step one group of simulators. Raises RolloutAbandonedError if the run cannot wait for that."""
        lock = self._lock
        if lock.abandon:
            raise RolloutAbandonedError
        # The first clock leaves out suspensions, but is too coarse for one step.
        coarse_start_s = _native.running_s()
        exact_start_s = time.monotonic()
        wakeups = lock.wakeups
        with lock.released:
            step = self._inner.step(actions, group)
        duration_s = _native.running_s() - coarse_start_s
        lock.step_s.append(time.monotonic() - exact_start_s)
        blocked = duration_s >= BLOCKING_S and (lock.wakeups - wakeups) * HEARTBEAT_EVERY_S < duration_s / 4
        lock.blocked_s = duration_s if blocked else 0.0
        return step
