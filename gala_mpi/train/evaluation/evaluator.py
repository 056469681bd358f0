"""Where evaluations during training are played: in the rank itself, or in a child process. Local.

A rank that paused to evaluate would hold up an all-reduce, and under gossip send an outdated policy afterwards. So only
a rank alone does that, which keeps its run reproducible, and one whose simulators cannot leave its process. A thread
would share the GIL and the global random generators with training.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Protocol

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import Layout, layout_of
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.learning.policies.player import BLOCK_SIZE
from gala_mpi.runs.checkpoint import Tensors
from gala_mpi.settings import TrainConfig
from gala_mpi.train.evaluation.process import ChildEvaluator
from gala_mpi.train.evaluation.snapshots import SnapshotEvaluator
from gala_mpi.train.process_state import kept_generators, take_process_back
from gala_mpi.train.rank import Setup
from gala_mpi.train.settings.own_simulators import evaluates_on_own
from gala_mpi.user_code import one_line

log = logging.getLogger(__name__)


class Evaluator(Protocol):
    """Plays one policy at a time."""

    def submit(self, tensors: Tensors) -> None:
        """Take the tensors of a checkpoint."""

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """Their episodes; None if these are not finished, or were `cancelled`. Raises what the simulators raise."""

    def close(self) -> None:
        """Free the simulators."""


def evaluating_ranks(config: TrainConfig, ranks: int) -> int:
    """How many of the first ranks evaluate on new simulators."""
    if config.run.eval_every is None or evaluates_on_own(config, ranks):
        return 0
    return ranks if config.exchange.exchange == "none" else 1


def make_evaluator(config: TrainConfig, setup: Setup, simulators: Simulators, undo: ExitStack) -> Evaluator | None:
    """That of rank 0, or of each rank if they share nothing; `undo` closes it. Raises ConfigError."""
    comm, environment = setup.comm, config.environment
    if comm.rank >= evaluating_ranks(config, comm.size):
        return None
    first = comm.size * environment.simulators + comm.rank * BLOCK_SIZE
    site = Site(first, seeds_of([config.run.seed, comm.size + comm.rank])[0], setup.info.folder, evaluation=True)
    layout = layout_of(simulators, environment)
    made: Evaluator | None = None
    if comm.size > 1 and not kind_of(environment).calls_mpi:
        try:
            made = ChildEvaluator(config, site, layout, isolated=simulators.isolated)
        except Exception as error:
            log.warning("this rank pauses for evaluations, as a child process cannot play them (%s)", one_line(error))
    made = made or InlineEvaluator(config, site, layout, setup, isolated=simulators.isolated)
    undo.callback(made.close)
    return made


class _CancelledError(Exception):
    """The run is to stop."""


class InlineEvaluator:
    """Plays when it is asked for the result. Training draws the same random numbers as without it."""

    def __init__(self, config: TrainConfig, site: Site, layout: Layout, setup: Setup, *, isolated: bool) -> None:
        timeout_s = config.environment.simulator_timeout_s
        complaint = f"a step of an evaluation takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        self._limit = setup.watchdog.limit(timeout_s, complaint, renewed=True)
        self._tensors: Tensors = {}
        with kept_generators():
            self._evaluator = SnapshotEvaluator(config, site, layout, setup.make, isolated=isolated)
        if reason := self._evaluator.simulators.no_worker:
            log.warning(
                "--eval-every puts a second simulator into this process, as a worker cannot hold it (%s); if the "
                "model allows only one instance, move an environment that your script defines into a module, or "
                "leave --eval-every out and run gala-mpi eval instead",
                reason,
            )

    def submit(self, tensors: Tensors) -> None:
        """Keep them."""
        self._tensors = tensors

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """Play now."""

        def before_step() -> None:
            if cancelled():
                raise _CancelledError

        try:
            with self._limit, kept_generators():
                return self._evaluator.play(self._tensors, before_step)
        except _CancelledError:
            return None
        finally:
            take_process_back()

    def close(self) -> None:
        """Free the simulators."""
        with self._limit:
            self._evaluator.close()
