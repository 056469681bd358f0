"""The trainer: the one object that holds a rank's state during training."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from gala_mpi.envs.environments import Simulators
from gala_mpi.learning.algorithms.base import Algorithm
from gala_mpi.learning.policies.model import Model
from gala_mpi.poller import Poller
from gala_mpi.runs.lease import Lease
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.callbacks.base import Dispatcher
from gala_mpi.train.checkpoints.checkpointer import Checkpointer
from gala_mpi.train.control.saving import CheckpointSchedule
from gala_mpi.train.control.stopping import StopRule
from gala_mpi.train.control.tally import RankRecorder
from gala_mpi.train.coordination.handover import StateLock
from gala_mpi.train.evaluation.stages import ReturnStages
from gala_mpi.train.rank import Position, RankDeadlines
from gala_mpi.train.records.gauges import Gauges

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.train.control.mixing import Communication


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
