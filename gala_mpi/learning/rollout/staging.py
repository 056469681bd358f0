"""Between simulators and the policy's device: observations go up, passes are made there, and actions come down.

On a CPU all is done when a call returns. A GPU works on by itself, so the simulators of one group can step while it
chooses the actions of another. What is given to it is done in that order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import torch

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.rollout.cuda_graph import CudaGraph


class Staging(Protocol):
    """Moves observations up to the policy's device, has its passes made there, and moves actions down.

    On a CPU all is done when a call returns. A GPU works on by itself, in the order of the calls, so the simulators of
    one group can step while it chooses the actions of another. `actions` has rows (n, k) for each turn of a rollout.
    """

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """Return the observations (n, ...) of a group on the device, where they always lie in the same place."""

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """Call `choose`, which writes the actions of a turn, or what follows the last. It is the same in each
        rollout.
        """

    def down(self, turn: int) -> Array:
        """Return the actions (n, k) of a turn for the simulators, without waiting for any later work."""


class OnCpu:
    """The `Staging` of a CPU, which copies nothing."""

    def __init__(self, actions: torch.Tensor) -> None:
        self._actions = actions.numpy()

    def up(self, observations: Array, group: int) -> torch.Tensor:
        """Return the observations as a tensor over the same memory."""
        return torch.from_numpy(observations)

    def work(self, turn: int, choose: Callable[[], object]) -> None:
        """Choose the actions at once."""
        choose()

    def down(self, turn: int) -> Array:
        """Return a view of the turn's actions."""
        actions: Array = self._actions[turn]
        return actions


class OnGpu:
    """The `Staging` of a GPU. With `graphs` the work of each turn is captured as a CUDA graph when it is first done."""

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
        """Begin to copy the observations to the device, and return their place there."""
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
        """Wait for the turn's actions, and return them."""
        self._events[turn].synchronize()
        return self._landed[turn].numpy()
