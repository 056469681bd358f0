"""Between simulators and the policy's device: observations go up, passes are made there, and actions come down.

On a CPU all is done when a call returns. A GPU works on by itself, so the simulators of one group can step while it
chooses the actions of another. What is given to it is done in that order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy.typing as npt
import torch

from gala_mpi.learning.rollout.cuda_graph import CudaGraph

Array = npt.NDArray[Any]


class Staging(Protocol):
    """What a rollout asks of its device. `actions` has rows (n, k) for each of its turns."""

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """Observations (n, ...) of a group on the device, there always in the same place."""

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """Do what writes the actions of a turn; after the last one, what follows it. The same each time for a turn."""

    def down(self, turn: int) -> Array:
        """The actions (n, k) of a turn, for the simulators. Waits for no work that was given after its own."""


class OnCpu:
    """See `Staging`."""

    def __init__(self, actions: torch.Tensor) -> None:
        self._actions = actions.numpy()

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """See `Staging`."""
        return torch.from_numpy(observations)

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """See `Staging`."""
        choose()

    def down(self, turn: int) -> Array:
        """See `Staging`."""
        actions: Array = self._actions[turn]
        return actions


class OnGpu:
    """See `Staging`. With `graphs` the work of each turn is captured as a CUDA graph when it is first done."""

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
        """See `Staging`. Does not wait for the copy."""
        array = torch.from_numpy(observations)
        if group not in self._places:
            self._places[group] = torch.empty_like(array, pin_memory=True), torch.empty_like(array, device=self._device)
        # The copy before has ended: the actions that were chosen by it have come down since.
        locked, shown = self._places[group]
        locked.copy_(array)
        return shown.copy_(locked, non_blocking=True)

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """See `Staging`."""
        if self._captures and turn not in self._graphs:
            self._graphs[turn] = CudaGraph(choose, pool=self._pool)
        (self._graphs[turn].replay if self._captures else choose)()
        if turn < len(self._actions):
            self._landed[turn].copy_(self._actions[turn], non_blocking=True)
            self._events[turn].record()

    def down(self, turn: int) -> Array:
        """See `Staging`."""
        self._events[turn].synchronize()
        return self._landed[turn].numpy()
