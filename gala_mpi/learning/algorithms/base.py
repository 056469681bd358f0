"""The interface between the training loop and an algorithm. Local, unless gradients are averaged.

An algorithm has two classes. Its `Spec` gives the default preset, checks and batch rule, the actor, which is exported,
and auxiliary networks such as critics, which are only trained and exchanged. A spec that ships has a module of its own
that imports torch only within methods, because every rank reads all specs with its settings.

Its `Algorithm` gets a `Context`, whose `Controls` are the only way to the rest of the run. Step the simulators within
`collecting`, call `poll` during long work, and call `average_gradient` before each optimiser step. An algorithm with
long updates reports its steps through `count`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import NamedTuple

import torch

from gala_mpi.envs.environments import Episode, Simulators
from gala_mpi.learning.algorithms.optimisers import Optimiser
from gala_mpi.learning.policies.model import Model
from gala_mpi.learning.rollout.engine import Array, Scalar
from gala_mpi.learning.rollout.rollout import Observer
from gala_mpi.settings import TrainConfig
from gala_mpi.signals import Signal
from gala_mpi.stopwatch import Stopwatch


class Controls(Observer):
    """What an algorithm may ask of its run within `advance`. These are the answers outside any run."""

    def average_gradient(self, enough: bool = False) -> bool:
        """Call between each backward pass and its optimiser step: at least once an update, equally often on all ranks.

        Collective under all-reduce, where the flat gradient becomes the mean of all ranks. Returns whether the update
        is to end here, as this rank or one in step with it has had `enough`.
        """
        return enough

    def mix(self) -> bool:
        """Gossip within an update (see `Spec.mixes`). If True, the parameters were replaced: call `forget`."""
        return False

    def trade(self, own: Array) -> Array:
        """Send new transitions (n,) to the other ranks, and get theirs, each once. It never waits."""
        return own[:0]

    def missed(self) -> int:
        """The transitions of other ranks that have passed this one by."""
        return 0

    def collecting(self) -> AbstractContextManager[None]:
        """Step the simulators within this. It bounds their time, and after their errors a checkpoint is written."""
        return nullcontext()

    def should_stop(self) -> bool:
        """Whether this rank is to end, so that optional work is left out."""
        return False

    def progress(self) -> float:
        """The share of the budget that is spent."""
        return 0.0

    def share(self) -> float:
        """The share of all ranks that still takes part."""
        return 1.0


@dataclass(frozen=True)
class Context:
    """All that an algorithm gets."""

    config: TrainConfig
    ranks: int
    model: Model
    simulators: Simulators
    """Normalised as the settings say, and not yet reset."""
    statistics: Array
    """Its own columns (3, `Spec.statistics`) of the running statistics that are exchanged with the parameters."""
    rate: Callable[[], float]
    """The learning rate for the ranks that take part, before warm-up and decay."""
    controls: Controls
    stopwatch: Stopwatch
    unattended: Simulators | None = None
    """The raw simulators, whose steps leave the loop's lock alone: for their `background`."""


class Update(NamedTuple):
    """The agent `steps` and finished `episodes` of an update. `metrics` without a column in `updates` are `scalars`."""

    steps: int
    episodes: list[Episode]
    metrics: Mapping[str, Scalar]


@dataclass(frozen=True)
class Saved:
    """What `Algorithm.state` gave before a resume. After an all-reduce the parameters may be another rank's."""

    update: int
    of_parameters: Mapping[str, Array]
    """From the checkpoint that the parameters come from: the place for target networks."""
    of_rank: Mapping[str, Array]
    """From this rank's checkpoint if that is its `own`, else from the one that a new rank starts from."""
    own: bool
    same_environment: bool
    current: bool = True
    """False if `of_rank` is of an earlier update than the parameters."""


class Inherited(NamedTuple):
    """Transitions (n,) of the run of --init-from, and the tensors of one of its checkpoints; none on a resume."""

    rows: Array
    state: Mapping[str, Array]


class Earlier(NamedTuple):
    """Transitions from disk: those of each source of --replay-from, and this rank's part of the run's `own`.

    The run's sound data stands for so many `steps`, of which the `unlearned` ones came after its checkpoints. Ranks
    that exchange get the same numbers.
    """

    prior: list[Array]
    own: Array
    steps: int
    unlearned: int
    inherited: Inherited | None = None


class Prediction(NamedTuple):
    """The values (T, K) of K `signals` after consecutive steps: the `real` ones, and those that a model `predicted`.

    It had been fitted to `fitted_steps` other steps, and its rollouts had `horizon` steps. In those steps the signals
    had standard `deviations` (K,).
    """

    signals: tuple[Signal, ...]
    real: Array
    predicted: Array
    deviations: Array
    fitted_steps: int
    horizon: int


class Algorithm(ABC):
    """Collects experience and learns from it. The run calls `start`, `restore` if it resumes, and then `advance`."""

    optimisers: Mapping[str, Optimiser]
    """Made by the constructor. Checkpoints hold their state under these names."""
    engine = "autograd"
    """What computes the gradients, for --profile."""
    saves_partial_rollout = False
    """After `start`: whether `state` holds the steps of an update under way, which a resume then finishes."""

    @abstractmethod
    def start(self, seed: int, generator: torch.Generator, dtype: torch.dtype) -> None:
        """Reset the simulators with `seed`. Draw from `generator`, which may be a CPU's; `dtype` is --precision."""

    @abstractmethod
    def advance(self, progress: float, *, measure: bool) -> Update:
        """Make one update, at this share of the budget. Costly metrics are needed only with `measure`."""

    def change_environment(self) -> None:  # noqa: B027
        """After --init-from, drop those of `Context.statistics` that may not hold in another environment."""

    def refill(self, load: Callable[[], Earlier]) -> None:  # noqa: B027
        """Before `start`, call `load` if transitions on disk are of use. That is collective, and makes them count."""

    @property
    def growing_bytes(self) -> int:
        """Memory that it fills by design as the run goes on, which is no leak. Another thread reads this."""
        return 0

    @property
    def behind(self) -> bool:
        """Whether its next update only learns from transitions on disk. It gets that even if the budget is spent."""
        return False

    @property
    def prediction(self) -> Prediction | None:
        """The latest test of its model of the plant, if it has one, for the report. Another thread reads this."""
        return None

    def receive(self) -> None:  # noqa: B027
        """Take in what other ranks have sent. The run calls it while an evaluation holds up a simulator's step."""

    def finish(self) -> Update | None:
        """After the last update: wait for the simulators' steps that are under way, if any. It does not learn."""
        return None

    def state(self) -> dict[str, Array]:
        """What checkpoints hold beside the parameters and the optimisers."""
        return {}

    def restore(self, saved: Saved) -> bool:
        """Take that over; returns whether the simulators continue their episodes."""
        return False

    @property
    def resumed_steps(self) -> int:
        """After `restore`: the agent steps that the next update has taken already."""
        return 0

    def forget(self) -> None:
        """Drop all that came from the parameters so far: they were not finite, and a neighbour's have replaced them."""
        for optimiser in self.optimisers.values():
            optimiser.reset()

    def interruption_lines(self) -> list[str]:
        """Say what has become of the steps of an update that was interrupted."""
        if self.saves_partial_rollout:
            return ["unfinished rollouts are in the checkpoints; a resume on as many ranks continues them"]
        return ["warning: unfinished rollouts are dropped; a resume says how many steps that is"]

    def why_steps_are_lost(self, *, exited_cleanly: bool) -> str:
        """Say why a resume counts fewer steps than the last start had taken, and what helps."""
        if exited_cleanly:
            return (
                "an unfinished rollout continues only with the same environment, ranks and batch, "
                "and if it is not too large"
            )
        return "they are newer than its checkpoints"

    def review(self, update: int, metrics: Mapping[str, float]) -> None:  # noqa: B027
        """Warn if the metrics, of every --record-every updates, show that learning has stalled."""

    def speed_of_bfloat16(self) -> float:
        """How many times as fast as float32 it is on this CPU, for --precision auto; 0 if it is not supported."""
        return 0.0
