"""A block of memory on every rank that the others reach by one-sided MPI, without its owner's help.

One MPI window, in shared memory inside a node, and one `Lock_all(MODE_NOCHECK)` for the window's whole life:
no other lock ever (MPI-4.1, sections 12.5 and 12.7). Control words are touched only through atomics of one kind, by
their owner too: the processor's own where all ranks share the memory, else MPI's. Those are atomic against each other,
never against a load or store of the processor.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from mpi4py import MPI

from gala_mpi import _native
from gala_mpi.files import first_line
from gala_mpi.mpi import openmpi
from gala_mpi.mpi.library import family, netmod

PAGE_BYTES = 4096
WORD_BYTES = 8

Bytes = npt.NDArray[np.uint8]
MpiError = MPI.Exception
_create = MPI.Win.Create


class Pending(Protocol):
    """An operation that was started."""

    def Test(self) -> bool:
        """Return whether it is complete."""


def node_leaders(comm: MPI.Intracomm) -> list[int]:
    """Return for each rank the lowest rank with which it shares memory, as the library sees it. Collective."""
    shared = comm.Split_type(MPI.COMM_TYPE_SHARED)
    leader = shared.allreduce(comm.rank, MPI.MIN)
    shared.Free()
    return comm.allgather(leader)


def library_version() -> str:
    """Return name and version of the MPI library, in one line."""
    return " ".join(MPI.Get_library_version().strip("\x00 \n").splitlines()[0].split())


def world() -> MPI.Intracomm:
    """Return all ranks of the job."""
    return MPI.COMM_WORLD


def is_intracomm(comm: object) -> bool:
    """Return whether this is an intracommunicator that the calling rank belongs to."""
    return isinstance(comm, MPI.Intracomm) and comm != MPI.COMM_NULL


def abort(code: int) -> None:
    """End all ranks of the job. By a communicator of some, MPICH ends these alone."""
    MPI.COMM_WORLD.Abort(code)


def may_call_from_threads() -> bool:
    """Return whether the library lets two threads of a rank call it at once."""
    return MPI.Query_thread() == MPI.THREAD_MULTIPLE


def may_hang_on_the_dead() -> bool:
    """Return whether the call that starts an operation to a rank that has died may never return.

    MPICH over libfabric tries to connect for ever, with the library locked. Only what was seen not to is taken off:
    Open MPI, and MPICH over UCX.
    """
    version = MPI.Get_library_version()
    return family(version) != "openmpi" and not netmod(version, os.environ).startswith("ucx")


# Of what is done when the call returns.
DONE = MPI.REQUEST_NULL


def why_no_windows(comm: MPI.Intracomm) -> str:
    """Return why this library has no windows over `comm` that can be used; empty if it has. Collective."""
    try:
        with Window(comm, WORD_BYTES):
            return ""
    except RuntimeError as error:
        return str(error)


def _make(comm: MPI.Intracomm, nbytes: int, own: MPI.buffer | None, *, shared: bool) -> MPI.Win:
    """Make a window of `nbytes`, over `own` memory or else the library's. Collective. Raises RuntimeError."""
    info = MPI.Info.Create()
    info.Set("same_disp_unit", "true")
    info.Set("mpi_minimum_memory_alignment", str(PAGE_BYTES))
    # Control words see REPLACE and NO_OP only, which lets a library take its cheaper atomics.
    info.Set("accumulate_ops", "same_op_no_op")
    # And one word at a time. Without this promise osc/ucx takes a remote lock, and releases it behind a fence.
    info.Set("acc_single_intrinsic", "true")
    # In memory that is shared, each rank's part on pages of its own, near its core.
    info.Set("alloc_shared_noncontig", "true")
    allocate = MPI.Win.Allocate_shared if shared else MPI.Win.Allocate
    try:
        win = allocate(nbytes, 1, info, comm) if own is None else _create(own, 1, info, comm)
    except MpiError as error:
        # Without UCX it is mostly left with osc/pt2pt, which refuses threads.
        old = library_version().startswith("Open MPI v4") and not shared
        hint = "; between nodes Open MPI 4 needs a build with UCX, which version 5 does not" if old else ""
        raise RuntimeError(f"the MPI library cannot make windows ({first_line(error)}){hint}") from error
    finally:
        info.Free()
    if win.Get_attr(MPI.WIN_MODEL) != MPI.WIN_UNIFIED:
        win.Free()
        raise RuntimeError("the memory model of windows is not MPI_WIN_UNIFIED")
    return win


class Window:
    """`nbytes` of page-aligned memory on this rank (ranks may differ), zeroed, open to every rank of `comm`.

    Making and freeing it are collective. Making it raises RuntimeError where the library has none of
    the unified memory model. Offsets and sizes are in bytes, from the first page of the target's memory. In a window on
    which a second thread works (see `progress_thread`) operations are started, and each is waited for alone. A flush,
    which may wait for all that the process has started, towards dead ranks too, and with the library locked (MPICH over
    libfabric), is not for it.

    A `shared` window is one over ranks of one node: what a rank writes it stores there itself, and its atomics are the
    processor's. Stores, then Win_sync, then an atomic on one side; the atomic, then Win_sync, then loads on the other:
    so the loads see the stores, by MPI-4.1, section 12.7, and by C11 too, as the atomics are sequentially consistent.

    `targets` are the ranks that this one will write to; by default those of nearby nodes. Any other can be reached too,
    but on osc/rdma the first operation then waits for the lowest rank of its node.
    """

    def __init__(
        self, comm: MPI.Intracomm, nbytes: int, *, shared: bool = False, targets: Iterable[int] | None = None
    ) -> None:
        is_openmpi = family(library_version()) == "openmpi"
        leaders = node_leaders(comm) if is_openmpi and not shared else []
        # One page more than asked for: alignment is a hint that a library may ignore.
        size = nbytes + PAGE_BYTES
        # In memory that osc/rdma allocates, all Puts to a node go through its lowest rank, and stop if that does.
        self._own = MPI.Alloc_mem(size) if 1 < len(set(leaders)) < comm.size else None
        self._win = _make(comm, size, self._own, shared=shared)
        component = openmpi.window_component(self._win) if is_openmpi else ""
        self.over_ucx = component == "ucx"
        self._ucx = openmpi.EchoedPuts(self._win) if self.over_ucx else None
        # osc/ucx serves other ranks only while it has a window, and they need that to free theirs. So one more.
        self._keeper = _make(comm, WORD_BYTES, None, shared=False) if self.over_ucx and not shared else None
        whole: Bytes = np.asarray(self._win.tomemory(), dtype=np.uint8)
        # Never 0: the first byte is for `EchoedPuts`.
        shift = PAGE_BYTES - whole.ctypes.data % PAGE_BYTES
        # Pages may start at another place on every rank: an origin counts from the target's own shift.
        self._shifts: list[int] = comm.allgather(shift)
        self._memory: Bytes | None = whole[shift : shift + nbytes]
        self._shared: list[Bytes] = []
        if shared:
            parts = [np.asarray(self._win.Shared_query(rank)[0], dtype=np.uint8) for rank in range(comm.size)]
            self._shared = [part[begin:] for part, begin in zip(parts, self._shifts, strict=True)]
        # Scratch of the blocking atomics, which the learner's thread alone calls.
        self._word = np.zeros(1, np.int64)
        self._result = np.zeros(1, np.int64)
        self.rank = comm.rank
        self.before_free: list[Callable[[], None]] = []
        """Calls that drop lasting views of the memory."""
        self._memory[:] = 0
        self._win.Lock_all(MPI.MODE_NOCHECK)
        # Win_sync orders the stores above before other ranks' accesses; legal only inside the epoch.
        self.sync()
        if component == "rdma" and leaders:
            # It looks up a target at the first call, by blocking reads. Later the ranks that serve them may be stopped.
            for target in openmpi.nearby_ranks(comm.rank, leaders) if targets is None else targets:
                self._win.Flush(target)
        comm.Barrier()

    def memory(self, offset: int, nbytes: int) -> Bytes:
        """Return a view of this rank's own memory."""
        if self._memory is None:
            raise RuntimeError("the window is freed")
        return self._memory[offset : offset + nbytes]

    def shared_memory(self, target: int, offset: int, nbytes: int) -> Bytes | None:
        """Return a view of the target's memory, to be written before a `flush`; None if the window is not shared."""
        return self._shared[target][offset : offset + nbytes] if self._shared else None

    def put(self, data: npt.NDArray[Any], target: int, offset: int) -> None:
        """Start to write `data` (contiguous) into the target's memory; done after `flush`."""
        if self._shared:
            self._shared[target][offset : offset + data.nbytes] = data.reshape(-1).view(np.uint8)
            return
        if self._ucx is not None:
            self._ucx.connect(target)
        place = [self._shifts[target] + offset, data.nbytes, MPI.BYTE]
        self._win.Put([data, data.nbytes, MPI.BYTE], target, place)

    def flush(self, target: int) -> None:
        """Return when all that this rank wrote into the memory of `target` is done there."""
        if self._shared:
            self.sync()
        else:
            self._win.Flush(target)

    def swap(self, target: int, offset: int, value: int) -> int:
        """Atomically write a control word, and return what was there before."""
        if self._shared:
            return _native.swap(self._shared[target][offset : offset + WORD_BYTES], value)
        self._word[0] = value
        return self._fetch_and_op(target, offset, MPI.REPLACE)

    def load(self, target: int, offset: int) -> int:
        """Atomically read a control word."""
        if self._shared:
            return _native.load(self._shared[target][offset : offset + WORD_BYTES])
        return self._fetch_and_op(target, offset, MPI.NO_OP)

    def _fetch_and_op(self, target: int, offset: int, op: MPI.Op) -> int:
        word = [self._word, 1, MPI.INT64_T]
        result = [self._result, 1, MPI.INT64_T]
        place = self._shifts[target] + offset
        if self._ucx is not None:
            self._ucx.connect(target)
            # An atomic on its own word completes at once, so a rank that polls would never serve the sender.
            openmpi.progress()
        self._win.Fetch_and_op(word, result, target, place, op)
        self._win.Flush(target)
        return int(self._result[0])

    def start_put(self, data: npt.NDArray[Any], target: int, offset: int) -> Pending:
        """Start to write `data` (contiguous) into the target's memory, without ever waiting.

        Once the request is complete `data` may change; it may arrive later. Over osc/ucx such a change may still
        be sent, and a test of the request now and then flushes: see `openmpi.EchoedPuts`.
        """
        if self._shared:
            self.put(data, target, offset)
            return DONE
        return self._start_put(data, data.nbytes, target, offset)

    def start_put_from(self, address: int, nbytes: int, target: int, offset: int) -> Pending:
        """Start a Put from memory that only the library can read, a GPU's. The window must not be shared.

        Args:
            address: Where the data begin.
            nbytes: Their size.
            target: The receiving rank.
            offset: Their place in its memory.
        """
        return self._start_put(MPI.buffer.fromaddress(address, nbytes, readonly=True), nbytes, target, offset)

    def _start_put(self, data: object, nbytes: int, target: int, offset: int) -> Pending:
        start = self._win.Rput if self._ucx is None else self._ucx.start
        return start([data, nbytes, MPI.BYTE], target, [self._shifts[target] + offset, nbytes, MPI.BYTE])

    def start_read(self, words: npt.NDArray[np.int64], target: int, offset: int) -> MPI.Request:
        """Start to read words of the target's memory, without ever waiting; complete once it has answered."""
        place = [self._shifts[target] + offset, words.nbytes, MPI.BYTE]
        return self._win.Rget([words, words.nbytes, MPI.BYTE], target, place)

    def finish_puts(self) -> None:
        """Prepare for the end of a thread that has started Puts. It may wait until their targets are inside MPI."""
        if self._ucx is not None:
            self._ucx.flush()

    def sync(self) -> None:
        """Order this rank's loads and stores of its own memory against the one-sided accesses around them."""
        if self.over_ucx:
            # Its Win_sync can deadlock (see `openmpi`). In the unified model a memory barrier is all that is needed.
            _native.fence()
        else:
            self._win.Sync()

    def free(self) -> None:
        """End the access epoch and free the memory. Collective; views of the memory must be gone."""
        if self._memory is not None:
            for drop in self.before_free:
                drop()
            self._memory = None
            self._shared = []
            self.finish_puts()
            self._win.Unlock_all()
            self._win.Free()
            if self._keeper is not None:
                self._keeper.Free()
            if self._own is not None:
                MPI.Free_mem(self._own)

    def __enter__(self) -> Window:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # After an error the other ranks may never come to the collective free: leave it to the abort.
        if error is None:
            self.free()
