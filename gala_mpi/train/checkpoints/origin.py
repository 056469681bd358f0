"""Where a rank counts from: nothing, or the checkpoints of the run that it resumes."""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError
from gala_mpi.gossip.moments import Moments
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.algorithms.base import Algorithm
from gala_mpi.runs.checkpoint import LARGEST_COUNT
from gala_mpi.runs.lease import End
from gala_mpi.runs.outcome import outdated_after_s, recorded_steps
from gala_mpi.runs.resume import Resumption, find_checkpoints
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.train.checkpoints.checkpointer import Checkpointer, expect, largest_bytes
from gala_mpi.train.rank import StartingPoint
from gala_mpi.units import spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.gossip.exchange import Exchange
    from gala_mpi.train.control.mixing import Communication

NOT_WRITTEN = "the last start could not write to the run's folder; check that its disk or quota is no longer full"
log = logging.getLogger(__name__)


def find_resumption(
    config: TrainConfig,
    comm: Intracomm,
    info: RunInfo,
    *,
    algorithm: Algorithm,
    flat: FlatParameters,
    moments: Moments,
    exchange: Exchange,
    rate: float,
) -> Resumption | None:
    """Find the checkpoints that this rank resumes from, or None if the run has none yet. Collective.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        info: The run's folder and id.
        algorithm: A checkpoint must fit its optimisers.
        flat: A checkpoint must fit these parameters.
        moments: A checkpoint must fit these statistics.
        exchange: Tells whether ranks are in step, and whether an outdated one would harm others.
        rate: The learning rate, for the warning that the number of ranks has changed.
    """
    resumption = find_checkpoints(
        comm,
        info.folder,
        lambda checkpoint: expect(flat, algorithm, info.run_id, checkpoint, moments),
        largest_bytes(flat),
        log.warning,
        synchronous=exchange.synchronous,
        per_rank=config.run.budget == "per-rank",
        # Who shares with nobody spoils nobody.
        outdated_s=outdated_after_s(config.record.checkpoint_every_s) if exchange.topology else math.inf,
    )
    if resumption is None and info.before.ended:
        # Each start writes one before its first update, and none is said to have exited cleanly if it could not.
        raise ConfigError.because("resume", f"the checkpoints of {info.folder} are missing; restore them")
    if comm.rank == 0:
        if resumption is None:
            log.warning("%s holds no checkpoint: the run starts from scratch", info.folder)
        elif resumption.size_before != comm.size:
            log.warning(
                "changed: ranks from %d to %d: rank r resumes from rank r modulo %d; "
                "learning rate %g (after the warm-up, before decay)",
                resumption.size_before,
                comm.size,
                resumption.size_before,
                rate,
            )
    return resumption


def resume(
    comm: Intracomm,
    info: RunInfo,
    resumption: Resumption,
    *,
    checkpointer: Checkpointer,
    algorithm: Algorithm,
    peers: Communication,
) -> tuple[StartingPoint, list[str]]:
    """Restore the rank's state, and return its counters with lines that describe the resume. Collective.

    Args:
        comm: The ranks that learn.
        info: The run's folder, and how its last segment ended.
        resumption: The checkpoints of this rank.
        checkpointer: Restores them.
        algorithm: Tells how many steps of an unfinished update it has kept.
        peers: Their run table gets the steps of all ranks.
    """
    run_table = peers.run_table
    continuing = comm.allgather(checkpointer.restore(resumption))
    kept = comm.allgather(algorithm.resumed_steps)
    # Ranks in step must have the same count.
    agent_steps = resumption.steps_beside(0 if peers.exchange.synchronous else sum(kept))
    run_table.note_resumed(agent_steps, kept)
    lines = [f"resumes from {run_table.total_steps:,} steps ({_sources(resumption)})"]
    if any(kept):
        lines += [f"{sum(kept):,} of these steps are of unfinished rollouts, which continue"]
    paid = comm.bcast((info.before.steps or recorded_steps(info.folder, info.segment - 1)) if comm.rank == 0 else 0)
    # Fewer may come from dealing the steps out to the ranks.
    if (lost := paid - run_table.total_steps) >= comm.size:
        lines += [f"warning: {lost:,} steps of the last start are lost: {_why_lost(info.before, algorithm)}"]
    if anew := [rank for rank, whether in enumerate(continuing) if not whether]:
        which = "all ranks" if len(anew) == comm.size else spans(anew)
        lines += [f"simulators and their wrappers are reset on {which}"]
    start = StartingPoint(
        update=resumption.learner.facts.update,
        agent_steps=agent_steps[comm.rank],
        total_steps=run_table.total_steps,
        time_s=resumption.time_s,
        under_way=kept[comm.rank],
        kept=kept,
    )
    return start, lines


def _sources(resumption: Resumption) -> str:
    """Say what the steps of a resume come from."""
    updates = [update for update in resumption.updates if update < LARGEST_COUNT]
    if resumption.beyond_checkpoints or not updates:
        return "checkpoints, and the steps stored since"
    return f"checkpoints of updates {min(updates):,} to {max(updates):,}"


def _why_lost(before: End, algorithm: Algorithm) -> str:
    """Say why a resume counts fewer steps than the last start had taken, and what helps."""
    if before.unwritten:
        return NOT_WRITTEN
    return algorithm.why_steps_are_lost(exited_cleanly=before.ended)
