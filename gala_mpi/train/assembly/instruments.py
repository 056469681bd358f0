"""Assembly of what records: the rank's file with its attributes, the journal, and resource monitoring."""

from __future__ import annotations

import os
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.gossip.exchange import Exchange
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.runs.late_warnings import write_late_warnings
from gala_mpi.runs.private_values import Redactor
from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.resume import Resumption
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.train.checkpoints.checkpointer import Parts
from gala_mpi.train.checkpoints.origin import Origin
from gala_mpi.train.rank import Position, Setup
from gala_mpi.train.records.gauges import Device, Gauges, gpus, processors, uuid_of
from gala_mpi.train.records.host import host
from gala_mpi.train.records.journal import Journal
from gala_mpi.train.records.metrics import open_recorder
from gala_mpi.units import spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def open_records(
    config: TrainConfig, setup: Setup, parts: Parts, resumption: Resumption | None, origin: Origin, dtype: torch.dtype
) -> tuple[Recorder, Journal, Position]:
    """Start the clock of training, and open this rank's file. Collective."""
    comm, info = setup.comm, setup.info
    # The same instant on all ranks, from which they count; from then on by a clock that is never set back.
    comm.Barrier()
    zero_s = time.monotonic() - origin.time_s
    about = _about(comm, info, parts.exchange, resumption, origin, comm.bcast(time.time()) - origin.time_s)
    redact = Redactor.of(config.as_dict())
    about |= host(parts.flat.data.device, os.environ, redact) | {"precision": str(dtype).removeprefix("torch.")}
    if (threshold := kind_of(config.environment).reward_threshold()) is not None:
        about["reward_threshold"] = threshold
    recorder = on_all_ranks(comm, lambda: open_recorder(config, info, about))
    store_late = partial(write_late_warnings, info.folder, info.segment, comm.rank)
    journal = Journal(recorder, comm.rank, zero_s, origin.update, redact=redact, store_late=store_late)
    if info.segment:
        journal.log("resumed", "; ".join(origin.lines) or "starts from scratch: there was no checkpoint")
    return recorder, journal, Position(origin.update, origin.agent_steps, zero_s, origin.time_s, origin.under_way)


def _about(
    comm: Intracomm, info: RunInfo, exchange: Exchange, resumption: Resumption | None, origin: Origin, t0: float
) -> dict[str, Any]:
    """What this rank's file says of it, and of what it went on from."""
    about: dict[str, Any] = {"rank": comm.rank, "size": comm.size, "t0": t0}
    about["delivery"] = {str(target): way for target, way in exchange.ways.items()}
    if exchange.topology is not None:
        about["topology"] = exchange.topology.name
        about["mixing"] = dict(enumerate(exchange.topology.rounds(comm.rank)))
    if info.segment:
        # Rows of earlier segments after these updates are of training that was lost, but for those of a kept rollout.
        times_s = resumption.times_s if resumption else ()
        about["resumed"] = {
            "time_s": origin.time_s,
            "update": origin.update,
            "agent_steps": origin.agent_steps + origin.under_way,
            "size": resumption.size_before if resumption else comm.size,
            "updates": resumption.updates if resumption else [0] * comm.size,
            "times_s": [time_s if kept else 0 for time_s, kept in zip(times_s, origin.kept, strict=False)],
        }
    return about


def make_gauges(
    config: TrainConfig, comm: Intracomm, progress_thread: ProgressThread, device: torch.device, journal: Journal
) -> Gauges:
    """What looks at this rank, and on the first of each host at the devices that its ranks train on. Collective."""
    uuids = comm.allgather(uuid_of(device))
    here = {uuid for uuid, leader in zip(uuids, progress_thread.leaders, strict=True) if uuid and leader == comm.rank}

    def devices() -> list[Device]:
        return [*gpus(sorted(here)), *processors()]

    looks = progress_thread.leaders[comm.rank] == comm.rank
    return Gauges(journal, config.record.machine_every_s, devices if looks else None)


def device_line(comm: Intracomm, device: torch.device) -> str:
    """A line on the devices of all ranks. Collective."""
    names = comm.allgather(f"cuda ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else device.type)
    kinds = list(dict.fromkeys(names))
    if len(kinds) > 1:
        kinds = [f"{kind} on {spans([rank for rank, name in enumerate(names) if name == kind])}" for kind in kinds]
    return f"device: {'; '.join(kinds)}"
