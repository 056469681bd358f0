"""Assembly of what communicates: the progress thread, the membership table and the exchange."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.errors import UsageError
from gala_mpi.gossip.exchange import Exchange, make_exchange, window_bytes
from gala_mpi.gossip.membership.table import membership_bytes
from gala_mpi.gossip.moments import Moments
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.gossip.relay import Relay, relay_bytes
from gala_mpi.gossip.stream import Circulant, Stream, message_bytes
from gala_mpi.gossip.transport.mailbox import lay_out
from gala_mpi.gossip.transport.mailboxes import Mailboxes
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.mpi.window import library_version, node_leaders
from gala_mpi.poller import Poller
from gala_mpi.runs.checkpoint import LARGEST_COUNT
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.assembly.lease_holders import lease_holders
from gala_mpi.train.coordination.handover import Handover
from gala_mpi.train.coordination.run_table import RunTable, row_type
from gala_mpi.train.evaluation.pool import episode_row
from gala_mpi.train.machine.findings import FAIL
from gala_mpi.train.machine.preflight import ruinous
from gala_mpi.train.rank import Setup
from gala_mpi.train.settings.own_simulators import evaluates_on_own

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


def open_windows(
    config: TrainConfig,
    setup: Setup,
    flat: FlatParameters,
    moments: Moments,
    handover: Handover,
    stopwatch: Stopwatch,
    poller: Poller,
    row: np.dtype[np.void],
) -> tuple[ProgressThread, RunTable, Exchange, Relay | None]:
    """Make all that sends and receives, and check the room for a stream of such a `row` too. Collective."""
    comm, keys = setup.comm, config.environment.log_info
    nbytes = window_bytes(config.exchange, flat, comm, moments)
    nbytes += membership_bytes(comm.rank, node_leaders(comm), row_type(keys).itemsize)
    relays = config.relays(comm.size) and all(comm.allgather(flat.data.is_cpu))
    nbytes += relay_bytes(flat.size) * relays
    for streamed in _streamed(config, comm, row):
        if streamed is not None:
            nbytes += lay_out([message_bytes(streamed)] * len(Circulant(comm.size).in_neighbours(comm.rank)))[1]
    look_ahead(comm, nbytes, setup.info.folder)
    progress_thread = ProgressThread(comm, config.exchange.delivery)
    if comm.rank in lease_holders(progress_thread.leaders):
        setup.lease.hold()
    run_table = RunTable(
        comm,
        progress_thread,
        config.exchange.neighbour_timeout_s,
        keys,
        config.run.total_steps,
        config.environment.simulators,
    )

    def attend() -> None:
        run_table.poll()
        stopwatch.lap("exchange")
        poller.poll()

    settings = config.exchange
    if settings.max_staleness and config.interleaves(comm.size):
        # The bound is in updates, and gossip counts mixes.
        mixes = spec_for(config.learner.algorithm).mixes(config.learner)
        settings = replace(settings, max_staleness=min(settings.max_staleness * mixes, LARGEST_COUNT))
    exchange = make_exchange(settings, flat, comm, progress_thread, attend, handover, run_table.membership, moments)
    if progress_thread.on_devices:
        # A message is ready a moment after the update, when the simulators are at work.
        poller.every(0.0, exchange.publish)
    return (
        progress_thread,
        run_table,
        exchange,
        Relay(comm, progress_thread.leaders, flat.grad.numpy()) if relays else None,
    )


def open_streams(
    config: TrainConfig, comm: Intracomm, progress_thread: ProgressThread, row: np.dtype[np.void]
) -> list[Stream | None]:
    """What ranks share their transitions by, and what their episodes of evaluations, if they do. Collective."""

    def opened(streamed: np.dtype[np.void]) -> Stream:
        mailboxes = Mailboxes(comm, progress_thread, Circulant(comm.size), message_bytes(streamed))
        return Stream(comm.rank, comm.size, streamed, mailboxes)

    return [None if streamed is None else opened(streamed) for streamed in _streamed(config, comm, row)]


def _streamed(config: TrainConfig, comm: Intracomm, row: np.dtype[np.void]) -> list[np.dtype[np.void] | None]:
    """The rows of these two streams."""
    shares_transitions = comm.size > 1 and spec_for(config.learner.algorithm).shares_transitions(config)
    pools_evaluations = config.sharing(comm.size) > 1 and evaluates_on_own(config, comm.size)
    return [
        row if shares_transitions else None,
        episode_row(config.environment.log_info) if pools_evaluations else None,
    ]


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
