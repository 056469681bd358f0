"""Callbacks: code that runs at the events of a rank's training. The built-in ones use the same events."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gala_mpi.envs.environments import Episode
    from gala_mpi.train.callbacks.state import TrainingState
    from gala_mpi.train.result import Score


class Callback:
    """Override the events that you need, and pass an instance to `gala_mpi.train`.

    Each rank calls its own instance, on the thread that called `train`. Ranks are not in step, so no method may make a
    collective call. Return values are ignored: `state.stop()` ends the run. An exception ends all ranks with
    checkpoints.
    """

    def on_start(self, state: TrainingState) -> None:
        """Act before the first update, also of a resumed run."""

    def on_episode(self, state: TrainingState, episode: Episode) -> None:
        """Act on an episode of this rank, after the update in whose rollout it ended."""

    def on_update(self, state: TrainingState) -> None:
        """Act after each update and its exchange."""

    def on_evaluation(self, state: TrainingState, score: Score) -> None:
        """Act after each evaluation of `eval_every`, on the rank that records it."""

    def on_checkpoint(self, state: TrainingState, path: Path) -> None:
        """Act after this rank has written a checkpoint."""

    def on_end(self, state: TrainingState) -> None:
        """Act after this rank's last checkpoint, however training ended. Scalars can still be recorded."""

    def on_gradient(self, state: TrainingState) -> None:
        """Act before each optimiser step, while the gradient is this rank's own and not clipped. This must be quick."""

    def on_poll(self, state: TrainingState) -> None:
        """Act up to ten times a second, also within an update and while other ranks finish. This must be quick."""

    def close(self) -> None:
        """Release what the callback holds. This is called last of all, once every rank has ended."""


EVENTS = tuple(name for name in vars(Callback) if name.startswith("on_"))


class Dispatcher:
    """Calls the methods that callbacks override, so that other events cost nothing.

    Args:
        unlocked: The context in which slow events run, so that the heartbeat thread can stand in for the loop.
    """

    state: TrainingState

    def __init__(self, unlocked: AbstractContextManager[None]) -> None:
        self._unlocked = unlocked
        self.callbacks: Sequence[Callback] = ()
        self._listeners: dict[str, list[Callback]] = {event: [] for event in EVENTS}

    def connect(self, state: TrainingState, callbacks: Sequence[Callback]) -> None:
        """Call these callbacks from now on, in their order, with `state`."""
        self.state = state
        self.callbacks = callbacks
        for event in EVENTS:
            default = getattr(Callback, event)
            self._listeners[event] = [
                callback for callback in callbacks if getattr(getattr(callback, event), "__func__", None) is not default
            ]

    def emit(self, event: str, *arguments: object) -> None:
        """Emit an event whose listeners may take minutes."""
        if self._listeners[event]:
            with self._unlocked:
                self.emit_directly(event, *arguments)

    def emit_episodes(self, episodes: Sequence[Episode]) -> None:
        """Emit `on_episode` for each episode."""
        for episode in episodes:
            self.emit("on_episode", episode)

    def emit_directly(self, event: str, *arguments: object) -> None:
        """Emit a quick event, or one from within another."""
        for listener in self._listeners[event]:
            getattr(listener, event)(self.state, *arguments)
