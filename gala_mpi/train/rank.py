"""The parts of a rank, as `assembly` makes them and the loop uses them."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, SupportsFloat

if TYPE_CHECKING:
    import torch
    from mpi4py.MPI import Intracomm

    from gala_mpi.envs.environments import Simulators
    from gala_mpi.envs.making import MakeEnv
    from gala_mpi.gossip.transport.progress_thread import ProgressThread
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.learning.policies.outliers import Warnings
    from gala_mpi.mpi.waiting import Watchdog
    from gala_mpi.runs.lease import Lease
    from gala_mpi.runs.recorder import Recorder, TableFile
    from gala_mpi.runs.run_folder import RunInfo
    from gala_mpi.settings import TrainConfig
    from gala_mpi.train.checkpoints.checkpointer import Checkpointer, Parts
    from gala_mpi.train.checkpoints.origin import Origin
    from gala_mpi.train.coordination.handover import Handover
    from gala_mpi.train.evaluation.evaluator import Evaluator
    from gala_mpi.train.evaluation.own_simulator import OwnSimulator
    from gala_mpi.train.records.gauges import Gauges
    from gala_mpi.train.records.journal import Journal
    from gala_mpi.train.records.metrics import Metrics

STUCK_FILES = "writing metrics or a checkpoint: the file system has not answered"


def file_timeout_s(config: TrainConfig) -> float:
    """How long a write may block: half an hour by default, since a failover of Lustre takes many minutes."""
    return 30 * config.exchange.neighbour_timeout_s


@dataclass(frozen=True)
class Setup:
    """What exists before the parts. `comm` has the ranks that learn, and `make` makes one environment."""

    comm: Intracomm
    info: RunInfo
    lease: Lease
    watchdog: Watchdog
    make: MakeEnv


@dataclass
class Position:
    """Where a rank is in its run. Only the loop's thread writes it."""

    update: int
    agent_steps: int
    zero_s: float
    """The instant of the monotonic clock at which training time is zero."""
    update_began_s: float
    under_way: int = 0
    """Agent steps of the update under way, which `agent_steps` does not count yet."""
    learning: bool = False
    """From the end of a rollout to that of its exchange: an error leaves parameters that may be half updated."""
    broken: bool = False
    """After an error or a divergence: the parameters are neither saved nor evaluated again."""
    noise: torch.Tensor | None = None
    """What --parameter-noise has added to the parameters at present."""
    metrics: Mapping[str, SupportsFloat] = field(default_factory=dict)
    """Those of the last update."""

    def now_s(self) -> float:
        """Seconds of training since the run's beginning, those of earlier segments included."""
        return time.monotonic() - self.zero_s

    @property
    def paid_steps(self) -> int:
        """Agent steps that the simulators have taken."""
        return self.agent_steps + self.under_way


@dataclass(frozen=True)
class Rank:
    """The parts. `simulators` are not normalised."""

    config: TrainConfig
    setup: Setup
    simulators: Simulators
    evaluator: Evaluator | None
    policy: Policy
    progress_thread: ProgressThread
    handover: Handover
    parts: Parts
    checkpointer: Checkpointer
    recorder: Recorder
    metrics: Metrics
    journal: Journal
    gauges: Gauges
    origin: Origin
    position: Position
    chosen: list[str]
    """Lines on what was chosen: devices, Atari's rules, the precision."""
    transitions: TableFile | None = None
    outlier_warnings: Warnings | None = None
    own_simulator: OwnSimulator | None = None
    """The layer of `simulators` that plays evaluations, under --eval-simulators own."""

    @property
    def files(self) -> list[TableFile]:
        """Those that grow. Transitions come first: they cannot be had again."""
        return [self.transitions, self.recorder] if self.transitions else [self.recorder]

    def limit(self, complaint: str) -> AbstractContextManager[None]:
        """The deadline of what waits for nobody that long by its own rules: it is for a library that does."""
        if complaint == STUCK_FILES:
            return self.setup.watchdog.excusing(file_timeout_s(self.config), complaint)
        return self.setup.watchdog.limit(4 * self.config.exchange.neighbour_timeout_s, complaint)
