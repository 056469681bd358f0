"""What a rank needs before its first update: its place on the node, its policy, and whether the run can be at all."""

from __future__ import annotations

import logging
import os
import platform
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import numpy as np
import torch

from gala_mpi.config import TrainConfig
from gala_mpi.doctor import placement
from gala_mpi.doctor.findings import FAIL
from gala_mpi.doctor.preflight import ruinous
from gala_mpi.errors import UsageError
from gala_mpi.gossip.topology import Topology
from gala_mpi.gossip.topology.mixing import effective_neighbours
from gala_mpi.mpi.window import library_version
from gala_mpi.storage.checkpoint import CheckpointError, CheckpointFolder
from gala_mpi.train.signals import hear_again
from gala_mpi.user_code import SimulatorError, kind_and_text

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

T = TypeVar("T")

log = logging.getLogger(__name__)


def make_checkpoint_folder(run: Path, rank: int, keep: int) -> CheckpointFolder:
    """The folder of a rank's checkpoints. Raises UsageError if it is a link, or cannot be looked at."""
    try:
        return CheckpointFolder(run, rank, keep)
    except (CheckpointError, OSError) as error:
        raise UsageError(str(error)) from error


def look_ahead(comm: Intracomm, nbytes: int, folder: Path) -> None:
    """Refuse what would ruin the run, and warn of what may. Collective."""
    for finding in ruinous(comm, nbytes, folder, library_version()):
        # Whether MPI has joined the ranks was asked of all of them; these may be fewer.
        if finding.check == "ranks.launch":
            continue
        # More ranks than cores are slow, but may be meant.
        if finding.status == FAIL and not finding.check.startswith("cores."):
            raise UsageError(f"{finding.message}; fix: {finding.fix} (run gala-mpi doctor for details)")
        if comm.rank == 0:
            log.warning("%s; fix: %s", finding.message, finding.fix)


def ranks_that_count(config: TrainConfig, comm: Intracomm, topology: Topology | None) -> float:
    """The number of ranks by which the rate goes, where ranks share over `topology` what they learn. Collective."""
    if config.exchange.exchange == "none" and config.learner.learning_rate_scaling != "sqrt-all":
        return 1.0
    if config.learner.learning_rate_scaling == "effective" and topology is not None:
        # One rank: it takes the whole graph.
        ranks: float = comm.bcast(effective_neighbours(topology) if comm.rank == 0 else None)
        return ranks
    return float(comm.size)


def seeds_of(stream: list[int]) -> tuple[int, int]:
    """Of a rank's first simulator, and of its actions."""
    simulators, actions = np.random.SeedSequence(stream).generate_state(2)
    # Simulator seeds are int32 in ALE, and consecutive for the simulators of a rank.
    return int(simulators) >> 2, int(actions)


def threads_asked_for() -> int:
    """The first number of OMP_NUM_THREADS, or 0 if it is not set, or to something else."""
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(first) if first.isdecimal() else 0


def threads_of(comm: Intracomm) -> int:
    """This rank's fair share of its node's cores. Collective."""
    return placement.share(comm.allgather(placement.placed(platform.node(), os.environ)), comm.rank)


def shares_cores(comm: Intracomm) -> bool:
    """Whether more ranks run on this rank's cores than there are of them. Collective."""
    placed = comm.allgather(placement.placed(platform.node(), os.environ))
    return placement.sharing(placed, comm.rank) > len(placed[comm.rank].cpus)


def take_process_back() -> None:
    """Put back what holds for the whole process, where an environment has set it: signals, torch's modes. Local."""
    hear_again()
    if not torch.is_grad_enabled():
        torch.set_grad_enabled(True)
    if torch.get_default_dtype() != torch.float32:
        torch.set_default_dtype(torch.float32)


def within_memory(make: Callable[[], T]) -> T:
    """What `make` gives. Raises UsageError if there is no memory for it."""
    try:
        return make()
    except SimulatorError:
        # Its text may speak of memory too, and is the environment's.
        raise
    except (MemoryError, RuntimeError) as error:
        # torch has no exception of its own for it.
        if isinstance(error, RuntimeError) and not re.search("memory|too large|overflow", str(error)):
            raise
        reason = kind_and_text(error)
        raise UsageError(
            f"a rank's network and rollouts do not fit in memory ({reason}); fix: smaller --hidden, "
            "--simulators or --rollout-steps"
        ) from error
