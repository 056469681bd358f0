"""Threads that each wait for one worker or solver, so that a slow step, reset or restart holds up nobody else.

They run no code of the user's, and every wait in them has the deadline of --simulator-timeout-s. From `begin` to
`collect` a group and its rows belong to its thread. `Restarts` is shared, and has a lock.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Generic, TypeVar

T = TypeVar("T")


class Background(Generic[T]):
    """A pool with a thread for each of the `groups`.

    From `begin` to `collect`, a group and its rows belong to its thread. The threads run no code of the user's, and
    every wait in them has the deadline of --simulator-timeout-s. They share `Restarts`, which has a lock.
    """

    def __init__(self, groups: int) -> None:
        self.pool = ThreadPoolExecutor(groups, "simulators")
        self.running: dict[int, Future[T]] = {}

    def begin(self, group: int, work: Callable[[], T]) -> None:
        """Start work on an idle group."""
        self.running[group] = self.pool.submit(work)

    def ready(self, together: bool) -> bool:
        """Tell whether one of the running groups is done, or all of them if they step `together`."""
        return (all if together else any)(one.done() for one in self.running.values())

    def wait(self, together: bool, timeout_s: float) -> None:
        """Sleep until the groups are `ready`, for at most `timeout_s`."""
        wait(self.running.values(), timeout_s, ALL_COMPLETED if together else FIRST_COMPLETED)

    def collect(self) -> list[tuple[int, T]]:
        """Return the groups that are done, in order, with their results. Raises what their work has raised."""
        done = sorted(group for group, one in self.running.items() if one.done())
        return [(group, self.running.pop(group).result()) for group in done]

    def settle(self) -> None:
        """Wait for all running groups, and drop their results."""
        wait(self.running.values())
        self.running.clear()
