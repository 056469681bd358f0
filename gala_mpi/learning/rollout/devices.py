"""A rollout's work on its device: the copies between simulators and a GPU, and CUDA graphs.

The kernels of an actor-learner are many and small, and launching one takes longer than running it. A graph launches
them all at once.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Generic, TypeAlias, TypeVar

import torch

from gala_mpi.envs.spaces import Array

T = TypeVar("T")
# An array on a CPU, and a tensor on any other device. On few rows NumPy's operations take a fifth of the time.
Column: TypeAlias = Any


def as_column(tensor: torch.Tensor) -> Column:
    """View a tensor without a gradient as a `Column`. `torch.as_tensor` is the way back."""
    return tensor.numpy() if tensor.is_cpu else tensor


def select_rows(column: Column, rows: Column) -> Column:
    """Copy some `rows` (...) among the S * N of a column (S, N, ...)."""
    flat = column.reshape(-1, *column.shape[2:])
    # NumPy's `take` is quicker than its indexing.
    return flat[rows] if isinstance(flat, torch.Tensor) else flat.take(rows, 0)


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


class OnCpu:
    """Hands observations to a policy on the CPU, and its actions to the simulators, without a copy.

    `actions` has rows (n, k) for each turn of a rollout. All is done when a call returns.
    """

    def __init__(self, actions: torch.Tensor) -> None:
        self._actions = actions.numpy()

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """Return the observations (n, ...) of a group as a tensor."""
        return torch.from_numpy(observations)

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """Call `choose`, which writes the actions of a turn, or does what follows the last."""
        choose()

    def down(self, turn: int) -> Array:
        """Return the actions (n, k) of a turn."""
        actions: Array = self._actions[turn]
        return actions


class OnGpu:
    """Moves observations up to a GPU, has a policy's passes made there, and moves actions down, with `OnCpu`'s calls.

    A GPU works on by itself, in the order of the calls, so the simulators of one group can step while it chooses the
    actions of another. With `graphs` the work of each turn is captured as a CUDA graph when it is first done, so it
    must be the same in each rollout.
    """

    def __init__(self, actions: torch.Tensor, *, graphs: bool) -> None:
        self._actions = actions
        self._device = actions.device
        self._captures = graphs
        self._landed = torch.empty_like(actions, device="cpu", pin_memory=True)
        self._events = [torch.cuda.Event() for _ in actions]  # type: ignore[no-untyped-call]
        self._places: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        self._graphs: dict[int, CudaGraph[object]] = {}
        # Turns run in order and leave their results outside the pool, so all can use the same temporaries.
        self._pool = torch.cuda.graph_pool_handle() if graphs else None

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """Begin to copy the observations to the device, and return their place there, which is always the same."""
        array = torch.from_numpy(observations)
        if group not in self._places:
            self._places[group] = torch.empty_like(array, pin_memory=True), torch.empty_like(array, device=self._device)
        # The copy before has ended: the actions that were chosen by it have come down since.
        locked, on_device = self._places[group]
        locked.copy_(array)
        return on_device.copy_(locked, non_blocking=True)

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """Queue the turn's work, and the copy of its actions to the host."""
        if self._captures and turn not in self._graphs:
            self._graphs[turn] = CudaGraph(choose, pool=self._pool)
        (self._graphs[turn].replay if self._captures else choose)()
        if turn < len(self._actions):
            self._landed[turn].copy_(self._actions[turn], non_blocking=True)
            self._events[turn].record()

    def down(self, turn: int) -> Array:
        """Wait for the turn's actions, but for no later work, and return them."""
        self._events[turn].synchronize()
        return self._landed[turn].numpy()
