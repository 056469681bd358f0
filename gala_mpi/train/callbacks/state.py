"""What a callback sees of a run, and what it may do to it. Local."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import nn

    from gala_mpi.train.control.stopping import Stopping
    from gala_mpi.train.rank import Rank


class TrainingState:
    """One rank's live view of a run. Nothing here waits for another rank, so totals lag slightly."""

    def __init__(self, rank: Rank, stopping: Stopping) -> None:
        self._rank, self._stopping = rank, stopping
        self.config = rank.config
        """The effective `TrainConfig`."""
        self.folder = rank.setup.info.folder
        """The run's folder."""
        self.rank, self.size = rank.setup.comm.rank, rank.setup.comm.size
        self.policy: nn.Module = rank.policy
        """The network in training. It takes normalised observations: use `load_policy` to act."""

    @property
    def update(self) -> int:
        """Updates of this rank."""
        return self._rank.position.update

    @property
    def agent_steps(self) -> int:
        """Steps of this rank."""
        return self._rank.position.agent_steps

    @property
    def total_steps(self) -> int:
        """Steps of all ranks."""
        parts = self._rank.parts
        return self.agent_steps * self.size if parts.exchange.synchronous else parts.run_table.total_steps

    @property
    def time_s(self) -> float:
        """Seconds of training, those before a resume included."""
        return self._rank.position.now_s()

    @property
    def mean_return(self) -> float:
        """Over about the last 100 episodes of all ranks; NaN before the first."""
        return self._rank.parts.run_table.overview().mean_return

    @property
    def losses(self) -> dict[str, float]:
        """Terms of the last update, named as in the table `updates`; NaN where they were not measured."""
        return {name: float(term) for name, term in self._rank.position.metrics.items()}

    @property
    def profile(self) -> dict[str, float]:
        """Seconds that each part of this rank's updates has taken so far, as `--profile` names them."""
        return dict(self._rank.parts.stopwatch.seconds)

    def record(self, name: str, value: float) -> None:
        """Add a row to the table `scalars` of this rank's file.

        Raises ValueError for a name that is empty or over 63 bytes, and TypeError for a value that is not a number.
        """
        with self._rank.handover.locked():
            self._rank.metrics.note_scalar(self.time_s, self.update, self.agent_steps, name, value)

    def stop(self, reason: str = "a callback asked for it") -> None:
        """End the run on all ranks, with checkpoints. It counts as finished. One rank's call is enough."""
        with self._rank.handover.locked():
            self._stopping.finish_early(str(reason))
