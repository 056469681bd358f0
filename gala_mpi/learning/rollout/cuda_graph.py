"""Work on a GPU that is the same each time, launched at once instead of kernel by kernel.

The kernels of an actor-learner are many and small: to launch one takes longer than to run it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import torch

T = TypeVar("T")


@functools.cache
def _rehearsal_stream() -> torch.cuda.Stream:
    """One for all: libraries keep memory for each stream that they have worked on."""
    return torch.cuda.Stream()  # type: ignore[no-untyped-call]


class CudaGraph(Generic[T]):
    """Work over memory that stays where it is, captured once as a CUDA graph of the current device.

    `work` is called twice by the constructor: first it is done, as libraries choose their algorithms and allocate at
    the first call, then it is captured. Work that must not be done twice brings `rehearsal`, which is done instead: the
    same over other memory. What runs on the CPU within `work` is not repeated.

    Graphs with the same `pool` (torch.cuda.graph_pool_handle) share the memory of their temporaries. They must be
    replayed one at a time, in the order of their capture.
    """

    def __init__(self, work: Callable[[], T], rehearsal: Callable[[], object] | None = None, pool: Any = None) -> None:
        stream = _rehearsal_stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            (rehearsal or work)()
        torch.cuda.current_stream().wait_stream(stream)
        self._graph = torch.cuda.CUDAGraph()
        # Other threads of the process may use the device meanwhile (an MPI library's, say).
        with torch.cuda.graph(self._graph, pool=pool, capture_error_mode="thread_local"):
            self._result = work()

    def replay(self) -> T:
        """Queue the work, and return the tensors that it gave the first time. They get new values."""
        self._graph.replay()
        return self._result
