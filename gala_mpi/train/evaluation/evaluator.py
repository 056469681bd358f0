"""Where evaluations during training are played: in the rank itself, or in a child process.

A rank that paused to evaluate would hold up an all-reduce, and under gossip send an outdated policy afterwards. So only
a rank alone does that, which keeps its run reproducible, and one whose simulators cannot leave its process. A thread
would share the GIL and the global random generators with training.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from gala_mpi.control.controllers import BLOCK_SIZE
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import layout_of
from gala_mpi.envs.making import MakeEnv
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.runs.checkpoint import Tensors
from gala_mpi.settings import TrainConfig
from gala_mpi.train.evaluation.process import ChildEvaluator
from gala_mpi.train.evaluation.snapshots import SnapshotEvaluator
from gala_mpi.train.process_state import kept_generators, take_process_back
from gala_mpi.train.rank import RankDeadlines
from gala_mpi.train.settings.own_simulators import evaluates_on_own
from gala_mpi.user_code import one_line

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


class EpisodeRunner(Protocol):
    """Runs the episodes of one policy at a time on new simulators."""

    def submit(self, tensors: Tensors) -> None:
        """Take the tensors of a checkpoint."""

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """Return the episodes, or None if they are unfinished or were `cancelled`. Raises what the simulators raise."""

    def close(self) -> None:
        """Free the simulators."""


def evaluating_ranks(config: TrainConfig, ranks: int) -> int:
    """Count the first ranks that evaluate on new simulators."""
    if config.run.eval_every is None or evaluates_on_own(config, ranks):
        return 0
    return ranks if config.exchange.exchange == "none" else 1


def make_runner(
    config: TrainConfig,
    comm: Intracomm,
    simulators: Simulators,
    *,
    folder: Path,
    make: MakeEnv,
    deadlines: RankDeadlines,
    undo: ExitStack,
) -> EpisodeRunner | None:
    """Make the runner of rank 0, or of each rank if they share nothing. Raises ConfigError.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        simulators: The simulators of training, whose layout the new ones get.
        folder: The run's folder.
        make: Makes one environment.
        deadlines: The limit on a step of the simulators.
        undo: Closes the runner if the start fails.
    """
    environment = config.environment
    if comm.rank >= evaluating_ranks(config, comm.size):
        return None
    first = comm.size * environment.simulators + comm.rank * BLOCK_SIZE
    site = Site(first, seeds_of([config.run.seed, comm.size + comm.rank])[0], folder, evaluation=True)
    layout = layout_of(simulators, environment)
    runner: EpisodeRunner | None = None
    if comm.size > 1 and not kind_of(environment).traits.calls_mpi:
        try:
            runner = ChildEvaluator(config, site, layout, isolated=simulators.isolated)
        except Exception as error:
            log.warning("this rank pauses for evaluations, as a child process cannot run them (%s)", one_line(error))
    if runner is None:
        runner = InlineRunner(
            partial(SnapshotEvaluator, config, site, layout, make, isolated=simulators.isolated), deadlines
        )
    undo.callback(runner.close)
    return runner


class _CancelledError(Exception):
    """The run is to stop."""


class InlineRunner:
    """Runs the episodes in the rank, when asked for the result. Training draws the same random numbers as
    without it.
    """

    def __init__(self, make_evaluator: Callable[[], SnapshotEvaluator], deadlines: RankDeadlines) -> None:
        self._limit = deadlines.simulators("a step of an evaluation")
        self._tensors: Tensors = {}
        with kept_generators():
            self._evaluator = make_evaluator()
        if reason := self._evaluator.simulators.no_worker:
            log.warning(
                "--eval-every puts a second simulator into this process, as a worker cannot hold it (%s); if the "
                "model allows only one instance, move an environment that your script defines into a module, or "
                "leave --eval-every out and run gala-mpi eval instead",
                reason,
            )

    def submit(self, tensors: Tensors) -> None:
        """Keep the tensors of a checkpoint for `result`."""
        self._tensors = tensors

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """Run the episodes now, and return them, or None if they were `cancelled`."""

        def before_step() -> None:
            if cancelled():
                raise _CancelledError

        try:
            with self._limit, kept_generators():
                return self._evaluator.run(self._tensors, before_step)
        except _CancelledError:
            return None
        finally:
            take_process_back()

    def close(self) -> None:
        """Free the simulators."""
        with self._limit:
            self._evaluator.close()
