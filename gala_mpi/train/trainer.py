"""The trainer: the one object that holds a rank's state during training.

When a rank writes its checkpoints, and what goes with each.

Keeps the latest prediction of a learner's model in the run's folder, for the report.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.envs.simulators import Simulators
from gala_mpi.files import first_line
from gala_mpi.learning.algorithm import Algorithm, Prediction
from gala_mpi.learning.policies.networks import Model
from gala_mpi.runs.json_files import PREDICTION_FILE, PredictedSignal, StoredPrediction, write_prediction
from gala_mpi.runs.lease import Lease
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.timing import Poller, Stopwatch
from gala_mpi.train.callbacks import Dispatcher
from gala_mpi.train.checkpointer import Checkpointer
from gala_mpi.train.rank_state import Position, RankDeadlines, StateLock
from gala_mpi.train.recording import RankRecorder
from gala_mpi.train.resources import Gauges
from gala_mpi.train.stop_rule import StopRule
from gala_mpi.train.verdict import ReturnStages

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.train.communication import Communication


@dataclass(frozen=True, kw_only=True)
class Trainer:
    """One rank of a run. `build_trainer` makes it, `run_loop` trains it, and `Shutdown` ends it."""

    config: TrainConfig
    """The effective settings."""
    comm: Intracomm
    """The ranks that learn."""
    info: RunInfo
    """The run's folder, id and segment."""
    lease: Lease
    """Keeps other jobs out of that folder."""
    simulators: Simulators
    """The simulators as the policy sees them, but without normalisation."""
    model: Model
    """The networks, and their flat parameters."""
    algorithm: Algorithm
    """Collects experience and learns from it."""
    peers: Communication
    """The links to the other ranks."""
    position: Position
    """The rank's counters and its clock."""
    stop_rule: StopRule
    """Decides when training ends."""
    recorder: RankRecorder
    """Counts steps and episodes, and writes the metrics."""
    checkpointer: Checkpointer
    """Gathers the rank's state into a checkpoint."""
    checkpoints: CheckpointSchedule
    """Decides when one is written."""
    callbacks: Dispatcher
    """The built-in callbacks, followed by the user's."""
    stages: ReturnStages
    """Sums the returns in each tenth of the run, to judge it at its end."""
    gauges: Gauges
    """Samples memory, devices and energy."""
    lock: StateLock
    """Decides whether the loop or the heartbeat thread may touch all this."""
    deadlines: RankDeadlines
    """Bounds the calls that may block."""
    stopwatch: Stopwatch
    """Sums the time of each part of an update."""
    poller: Poller
    """Has the periodic work that long updates do on the way."""
    description: list[str]
    """Lines on where the run starts from and on what was chosen for it, such as devices and precision."""


# A job that is preempted mostly has half a minute.
LONGEST_TURN_S = 5.0


class CheckpointSchedule:
    """Writes checkpoints when they are due, each after all rows before it, and tells the callbacks of them.

    The heartbeat thread may call `save`. All else is for the loop.

    Args:
        config: The run's settings.
        info: The run's folder and id.
        checkpointer: Writes a checkpoint.
        algorithm: Its model's latest prediction is stored with rank 0's checkpoints.
        recorder: Is flushed before each checkpoint.
        position: The rank's counters.
        lock: Tells whether the simulators have stepped.
        deadlines: The limit on a write.
        stopwatch: Counts the time of checkpoints.
        callbacks: They get `on_checkpoint`.
    """

    def __init__(
        self,
        config: TrainConfig,
        info: RunInfo,
        *,
        checkpointer: Checkpointer,
        algorithm: Algorithm,
        recorder: RankRecorder,
        position: Position,
        lock: StateLock,
        deadlines: RankDeadlines,
        stopwatch: Stopwatch,
        callbacks: Dispatcher,
    ) -> None:
        self._info = info
        self._checkpointer = checkpointer
        self._algorithm = algorithm
        self._recorder = recorder
        self._position = position
        self._lock = lock
        self._deadlines = deadlines
        self._stopwatch = stopwatch
        self._callbacks = callbacks
        # A silence that short makes no rank count as lost.
        self._longest_turn_s = min(LONGEST_TURN_S, config.exchange.neighbour_timeout_s / 8)
        self._keeps_steps = config.interleaves(checkpointer.identity.size) or algorithm.saves_partial_rollout
        self._saved_update = -1
        self._saved_releases = -1
        self._unannounced: Path | None = None
        self._callbacks_s = 0.0

    @property
    def due(self) -> bool:
        """Whether the interval since the last checkpoint has passed."""
        return self._checkpointer.due(self._position.now_s())

    @property
    def behind(self) -> bool:
        """Whether the rank may have learned since its last checkpoint, or taken steps that one would keep."""
        if self._position.broken:
            return False
        has_stepped = self._lock.releases > self._saved_releases
        return self._position.update > self._saved_update or (self._keeps_steps and has_stepped)

    def save_if_due(self) -> None:
        """Write a checkpoint if one is due, and tell the callbacks of any that is new."""
        if self.due:
            self.save(periodic=True)
            self._stopwatch.lap("checkpoint")
        self.announce()

    def save_in_turn(self) -> None:
        """Write a checkpoint when all ranks do: one after the other, as nearly as they can without a message."""
        time.sleep(self._checkpointer.turn_s(self._longest_turn_s))
        self.save()
        self._stopwatch.lap("checkpoint")
        self.announce()

    def save(self, *, periodic: bool = False) -> None:
        """Write a checkpoint of the rank as it is now. A `periodic` one has no other reason than that it is due."""
        position = self._position
        began_s = position.now_s()
        milestone = not periodic or self._checkpointer.milestone_due(began_s)
        with self._deadlines.files():
            # A run that resumes from this checkpoint then misses no row before it.
            self._recorder.flush()
            path = self._checkpointer.save(
                position.update, position.agent_steps, position.now_s(), position.noise, milestone=milestone
            )
            if path:
                self._saved_update = position.update
                self._saved_releases = self._lock.releases
                self._unannounced = path
                if milestone:
                    self._recorder.journal.log("checkpoint", f"of update {position.update}")
                if self._checkpointer.identity.rank == 0 and (prediction := self._algorithm.prediction):
                    keep_prediction(self._info, prediction)
        # A callback may copy each checkpoint elsewhere, which is a part of its cost.
        self._checkpointer.schedule(began_s, position.now_s() - began_s + self._callbacks_s)

    def announce(self) -> None:
        """Tell the callbacks of the newest checkpoint, once."""
        path = self._unannounced
        if path is not None:
            self._unannounced = None
            began_s = self._position.now_s()
            self._callbacks.emit("on_checkpoint", path)
            self._callbacks_s = self._position.now_s() - began_s


log = logging.getLogger(__name__)


def keep_prediction(info: RunInfo, prediction: Prediction) -> None:
    """Store the latest prediction of the learner's model for the report, in place of the last. A failure is a
    warning.
    """
    values = prediction.real.T.tolist(), prediction.predicted.T.tolist(), prediction.deviations.tolist()
    try:
        courses = tuple(
            PredictedSignal(signal.name, signal.unit, tuple(real), tuple(predicted), deviation)
            for signal, real, predicted, deviation in zip(prediction.signals, *values, strict=True)
        )
        write_prediction(
            info.folder, info.run_id, StoredPrediction(courses, prediction.fitted_steps, prediction.horizon)
        )
    except (OSError, ValueError) as error:
        path = info.folder / PREDICTION_FILE
        log.warning("%s cannot be written (%s), so the report lacks the latest prediction", path, first_line(error))
