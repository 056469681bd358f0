"""What a callback sees of a run, and what it may do to it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm
    from torch import nn

    from gala_mpi.settings import TrainConfig
    from gala_mpi.stopwatch import Stopwatch
    from gala_mpi.train.control.mixing import Communication
    from gala_mpi.train.control.stopping import StopRule
    from gala_mpi.train.coordination.handover import StateLock
    from gala_mpi.train.rank import Position
    from gala_mpi.train.records.metrics import Metrics


class TrainingState:
    """One rank's live view of a run. Nothing here waits for another rank, so totals lag slightly."""

    def __init__(
        self,
        *,
        config: TrainConfig,
        folder: Path,
        comm: Intracomm,
        policy: nn.Module,
        position: Position,
        peers: Communication,
        stop_rule: StopRule,
        metrics: Metrics,
        lock: StateLock,
        stopwatch: Stopwatch,
        save: Callable[[], None],
    ) -> None:
        self.config = config
        """The effective `TrainConfig`."""
        self.folder = folder
        """The run's folder."""
        self.rank = comm.rank
        """This rank's number among those that learn."""
        self.size = comm.size
        """The number of ranks that learn."""
        self.policy = policy
        """The network in training. It takes normalised observations: use `load_policy` to act."""
        self._position = position
        self._exchange = peers.exchange
        self._run_table = peers.run_table
        self._stop_rule = stop_rule
        self._metrics = metrics
        self._lock = lock
        self._stopwatch = stopwatch
        self._save = save

    @property
    def update(self) -> int:
        """The number of this rank's updates."""
        return self._position.update

    @property
    def agent_steps(self) -> int:
        """The steps of this rank."""
        return self._position.agent_steps

    @property
    def total_steps(self) -> int:
        """The steps of all ranks."""
        return self.agent_steps * self.size if self._exchange.synchronous else self._run_table.total_steps

    @property
    def time_s(self) -> float:
        """The seconds of training, including those before a resume."""
        return self._position.now_s()

    @property
    def mean_return(self) -> float:
        """The mean return of about the last 100 episodes of all ranks, or NaN before the first."""
        return self._run_table.overview().mean_return

    @property
    def losses(self) -> dict[str, float]:
        """The terms of the last update, named as in the table `updates`. Those that were not measured are NaN."""
        return {name: float(term) for name, term in self._position.metrics.items()}

    @property
    def profile(self) -> dict[str, float]:
        """The seconds that each part of this rank's updates has taken so far, as `--profile` names them."""
        return dict(self._stopwatch.seconds)

    def record(self, name: str, value: float) -> None:
        """Add a row to the table `scalars` of this rank's file.

        Raises ValueError for a name that is empty or over 63 bytes, and TypeError for a value that is not a number.
        """
        with self._lock.held():
            self._metrics.note_scalar(self.time_s, self.update, self.agent_steps, name, value)

    def save_checkpoint(self) -> None:
        """Write a checkpoint of this rank now, unless it has failed or diverged. A failed write is a warning."""
        with self._lock.held():
            if not self._position.broken:
                self._save()

    def stop(self, reason: str = "a callback asked for it") -> None:
        """End the run on all ranks, with checkpoints. It counts as finished. One rank's call is enough."""
        with self._lock.held():
            self._stop_rule.finish_early(str(reason))
