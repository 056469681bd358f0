"""Collective operations that are waited for with a deadline."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import numpy.typing as npt

from gala_mpi.mpi.library import STUCK_THREAD
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.units import spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

# What nobody waits for any more. MPI may write there as long as it runs.
_UNDER_WAY: list[tuple[object, ...]] = []
AnyNumber = TypeVar("AnyNumber", np.float32, np.float64, np.int64)


class BoundedCollectives:
    """Sums and broadcasts over the ranks of `comm`, on a communicator of their own. Making it is collective.

    What is begun cannot be taken back. So after a TimeoutError the operation stays under way, with the memory that MPI
    may yet read and write, and all further ones raise RuntimeError: ranks would not be in the same one any more.
    while_waiting: called again and again meanwhile; it must not wait itself.
    """

    def __init__(self, comm: Intracomm, while_waiting: Callable[[], object] = lambda: None) -> None:
        self._around = comm
        self._comm = comm.Dup()
        self._while_waiting = while_waiting
        self.rank = comm.rank
        self.size = comm.size
        self.lost: Callable[[], Sequence[int]] = list
        """The ranks that are lost, for who knows them. Nothing is begun while there are some: that may never return."""
        self.stuck: Callable[[], bool] = bool
        """Whether this rank's progress thread is stuck, which makes others seem lost."""
        self.ready: Callable[[], bool] = lambda: True
        """Whether this rank may begin: a sum or a broadcast then follows all that the ranks have sent before."""
        self._out_of_step = False
        self._met: Request | None = None

    def sum(self, mine: npt.NDArray[AnyNumber], timeout_s: float, what: str) -> npt.NDArray[AnyNumber]:
        """Return the sum of the ranks' vectors (n,), in the library's order; `mine` is not to be touched any more.

        Collective. Raises TimeoutError if some rank does not come within `timeout_s` seconds.
        """
        total = np.empty_like(mine)
        self._run(lambda: self._comm.Iallreduce(mine, total), (mine, total), timeout_s, what)
        return total

    def give(self, values: npt.NDArray[Any], timeout_s: float, what: str) -> None:
        """Give all ranks what rank 0 has in `values`, of one shape on all ranks. Collective, raises as `sum` does.

        After a TimeoutError `values` are not to be touched any more.
        """
        self._run(lambda: self._comm.Ibcast(values, root=0), (values,), timeout_s, what)

    def _run(self, begin: Callable[[], Request], memory: tuple[object, ...], timeout_s: float, what: str) -> None:
        if self._out_of_step:
            raise RuntimeError(f"no {what}: an earlier collective timed out; ranks are out of step")
        request: Request | None = None

        def done() -> bool:
            nonlocal request
            self._while_waiting()
            if request is None and not self.lost() and self.ready():
                request = begin()
            return request is not None and bool(request.Test())

        came = False
        try:
            came = wait_until(done, timeout_s)
        finally:
            # Also if the user has interrupted this.
            if not came:
                self._out_of_step = True
                _UNDER_WAY.append((request, *memory))
        if not came:
            raise self.too_late(f"this {what}", timeout_s)

    def all_met(self) -> bool:
        """Return whether all ranks have come here: ask again until they have. It works after a TimeoutError, too."""
        if self._met is None and not self.lost():
            self._met = self._around.Ibarrier()
        return self._met is not None and bool(self._met.Test())

    def too_late(self, what: str, timeout_s: float) -> TimeoutError:
        """Return the error that says to what some rank has not come, and who is lost."""
        if self.stuck():
            return TimeoutError(f"{what} was not reached within {timeout_s:g} s: {STUCK_THREAD}")
        lost = self.lost()
        why = f"; lost: {spans(lost)}" if lost else ""
        return TimeoutError(f"some rank has not come to {what} within {timeout_s:g} s{why}")

    def free(self) -> None:
        """Free the communicator, unless an operation is under way on it somewhere. Collective."""
        if not self._around.allreduce(int(self._out_of_step)):
            self._comm.Free()
