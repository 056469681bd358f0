"""The assembly of a rank: from the configuration to all of its parts, ready for the first update."""

from __future__ import annotations

import logging
import math
import os
import time
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from gala_mpi.config import TrainConfig
from gala_mpi.errors import ConfigError
from gala_mpi.gossip.exchange import Exchange, make_exchange, window_bytes
from gala_mpi.gossip.membership.news import heirs_among
from gala_mpi.gossip.membership.roster import roster_bytes
from gala_mpi.gossip.moments import Moments
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.gossip.transport.courier import Courier
from gala_mpi.learning.algorithms.a2c import Learner
from gala_mpi.learning.algorithms.centring import Centring, means_of
from gala_mpi.learning.algorithms.choice import learner_class, sees_again
from gala_mpi.learning.algorithms.schedule import clip_factor, learning_rate, rate_of_share
from gala_mpi.learning.algorithms.stalls import StallWatch
from gala_mpi.learning.envs.atari import describe_atari, is_atari
from gala_mpi.learning.envs.environments import Simulators
from gala_mpi.learning.envs.registry import reward_threshold
from gala_mpi.learning.envs.tasks import MakeEnv, make_simulators, refused
from gala_mpi.learning.policies.frames import normalise_frames, pixels_of
from gala_mpi.learning.policies.networks import Policy, drawn_by, make_policy, unused_settings
from gala_mpi.learning.policies.normalisation import moments_of, normalised
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.fused import Kernels, can_fuse
from gala_mpi.learning.rollout.precision import precision_for, speed_of_bfloat16, told
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.mpi.window import node_leaders
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.storage.checkpoint import LARGEST_COUNT
from gala_mpi.storage.lease import Lease
from gala_mpi.storage.recorder import Recorder
from gala_mpi.storage.resume import Resumption, find_checkpoints
from gala_mpi.storage.run_folder import RunInfo, complete_config
from gala_mpi.train.board import Board, row_type
from gala_mpi.train.checkpointer import Checkpointer, Identity, Parts, expect, largest_bytes, restore_moments
from gala_mpi.train.defaults import for_spaces
from gala_mpi.train.gauges import Device, Gauges, gpus, processors, uuid_of
from gala_mpi.train.host import host
from gala_mpi.train.journal import Journal
from gala_mpi.train.metrics import Metrics, open_recorder
from gala_mpi.train.preparation import (
    look_ahead,
    make_checkpoint_folder,
    make_generator,
    place,
    ranks_that_count,
    take_process_back,
    threads_asked_for,
    within_memory,
)
from gala_mpi.train.scaling import budget_warning, describe
from gala_mpi.train.suitability import action_warnings, checked_network, keep_layout, match_simulators, scale_warnings
from gala_mpi.units import spans

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HOLDERS_OF_A_NODE = 2
# Of training. A policy that is so far behind the others' would spoil them.
OUTDATED_S = 600.0
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Origin:
    """Where a rank counts from, and what there is to say of it; for a new run, nothing.

    `update` and `agent_steps` are this rank's, `total_steps` those of all, `time_s` seconds of training.
    """

    update: int = 0
    agent_steps: int = 0
    total_steps: int = 0
    time_s: float = 0.0
    lines: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Rank:
    """The parts of a rank. `zero_s` is the instant of the monotonic clock at which its training time is zero."""

    simulators: Simulators
    courier: Courier
    parts: Parts
    checkpointer: Checkpointer
    recorder: Recorder
    metrics: Metrics
    journal: Journal
    gauges: Gauges
    origin: Origin
    zero_s: float
    chosen: list[str]
    """Lines on what was chosen: devices, Atari's rules, the precision."""


def assemble(
    config: TrainConfig, comm: Intracomm, info: RunInfo, lease: Lease, watchdog: Watchdog, make: MakeEnv
) -> Rank:
    """Make the parts of this rank; each environment by `make`. Collective.

    Raises UsageError, on all ranks, if the run cannot be, or a file of it cannot be made; RankFailureError if a user's
    code fails.
    """
    threads, device = on_all_ranks(comm, lambda: place(comm, config.run.device))
    # By the rank's number in the whole job, as the command has seeded it.
    stream = config.run.seed, comm.rank * config.environment.ranks_per_simulator
    simulators = on_all_ranks(comm, lambda: make_simulators(config.environment, threads, make, stream=stream))
    try:
        match_simulators(config, comm, info, simulators)
        if config.learner.from_spaces:
            config = for_spaces(config, simulators.observations, simulators.actions)
            on_all_ranks(comm, lambda: complete_config(config, info) if comm.rank == 0 else None)
        rank = _around(simulators, config, comm, info, lease, watchdog, threads, device)
        # What is wrong with a space is mostly so on all ranks. The first that has seen it tells it.
        if any(comm.allgather(simulators.outside is not None)[: comm.rank]):
            simulators.looks = 0
        if comm.rank == 0 and simulators.first is not None:
            inputs = scale_warnings(config, simulators.observations, simulators.first)
            for warning in (*inputs, *action_warnings(config, simulators.actions)):
                log.warning("%s", warning)
        keep_layout(config, comm, info, simulators)
        return rank
    except BaseException:
        # Their threads and windows would outlive a start that is refused.
        simulators.close()
        raise


def _around(
    simulators: Simulators,
    config: TrainConfig,
    comm: Intracomm,
    info: RunInfo,
    lease: Lease,
    watchdog: Watchdog,
    threads: int,
    device: torch.device,
) -> Rank:
    """Make all parts but the simulators. Collective."""
    _set_up_process(config, threads, device)
    policy = _make_network(config, comm, simulators, device)
    flat = FlatParameters(policy)
    simulators, centring = on_all_ranks(comm, lambda: _with_statistics(config, simulators, policy))
    moments = moments_of(simulators)
    courier, board, exchange = _open_windows(config, comm, info, lease, watchdog, flat, moments)
    waits = config.run.profile and device.type == "cuda"
    stopwatch = Stopwatch(torch.cuda.synchronize if waits else None)
    if courier.on_devices:
        # A message is ready a moment after the update, when the simulators are at work.
        stopwatch.between(exchange.publish, 0.0)
    counted = ranks_that_count(config, comm, exchange.topology)
    rate = learning_rate(config, counted)
    learner = learner_class(config.learner, device)(flat, config.learner, rate, exchange.average_gradient, stopwatch)
    learner.rate_for = partial(rate_of_share, config, comm.size, counted)
    learner.clip_factor = lambda share: clip_factor(config, share * comm.size)
    learner.centring = centring
    keep = config.record.keep_checkpoints
    folder = on_all_ranks(comm, lambda: make_checkpoint_folder(info.folder, comm.rank, keep))
    resumption = None
    if info.segment:
        resumption = _find_checkpoints(config, comm, info, learner, flat, moments, exchange, rate)
    stream = [config.run.seed, comm.rank]
    if resumption is not None:
        # What cannot go on begins anew, and not with what it began with before.
        stream += [info.segment, resumption.learner.facts.update]
        # The first observations are seen by them.
        restore_moments(moments, resumption)
    dtype, chosen = _precision(config, comm, simulators, device)
    fused = can_fuse(policy, flat) and dtype == torch.float32 and centring is None
    kernels = Kernels(policy, flat, simulators.actions.choices) if fused else None
    collector = on_all_ranks(
        comm, lambda: _make_collector(config, simulators, policy, stream, dtype, stopwatch, kernels)
    )
    take_process_back()
    parts = Parts(flat, moments, learner, collector, exchange, board, stopwatch)
    identity = Identity(info.run_id, info.segment, comm.rank, comm.size, config.as_dict())
    checkpointer = Checkpointer(folder, parts, identity, config.record.checkpoint_every_s)
    origin = Origin() if resumption is None else _go_on(comm, resumption, checkpointer, board)
    # The same instant on all ranks, from which they count; from then on by a clock that is never set back.
    comm.Barrier()
    zero_s = time.monotonic() - origin.time_s
    about = _about(comm, info, exchange, resumption, origin, comm.bcast(time.time()) - origin.time_s)
    about |= host(device, os.environ) | {"precision": str(dtype).removeprefix("torch.")}
    if (threshold := reward_threshold(config.environment.env)) is not None:
        about["reward_threshold"] = threshold
    recorder = on_all_ranks(comm, lambda: open_recorder(config, info, about))
    watch = _stall_watch(config, comm, simulators)
    metrics = Metrics(recorder, config, flat, exchange, stopwatch, origin.time_s, watch)
    journal = Journal(recorder, comm.rank, zero_s, origin.update)
    if info.segment:
        journal.tell("resumed", "; ".join(origin.lines) or "starts from scratch: there was no checkpoint")
    gauges = _make_gauges(config, comm, courier, device, journal)
    chosen = [*_setting_lines(config, comm, device), *describe(config, comm.size, counted), *chosen]
    if warning := budget_warning(config, comm.size):
        chosen.append(f"warning: {warning}")
    return Rank(simulators, courier, parts, checkpointer, recorder, metrics, journal, gauges, origin, zero_s, chosen)


def _setting_lines(config: TrainConfig, comm: Intracomm, device: torch.device) -> list[str]:
    """Lines on the devices of all ranks, and on the rules of an Atari game. Collective."""
    names = comm.allgather(f"cuda ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else device.type)
    kinds = list(dict.fromkeys(names))
    if len(kinds) > 1:
        kinds = [f"{kind} on {spans([rank for rank, name in enumerate(names) if name == kind])}" for kind in kinds]
    atari = [describe_atari(config.environment)] if is_atari(config.environment.env) else []
    return [f"device: {'; '.join(kinds)}", *atari]


def _make_network(config: TrainConfig, comm: Intracomm, simulators: Simulators, device: torch.device) -> Policy:
    """The policy, the same on all ranks. Collective."""
    # One stream for each use: parameters from the seed alone, simulators and actions by rank.
    shared = drawn_by(config.run.seed)

    def make() -> Policy:
        made = make_policy(config.policy, simulators.observations, simulators.actions, shared)
        return checked_network(config, made, comm.rank).to(device)

    policy = on_all_ranks(comm, lambda: within_memory(make))
    if comm.rank == 0 and (unused := unused_settings(config.policy, policy)):
        log.warning("%s: without effect, as the network for an image has layers of its own", ", ".join(unused))
    return policy


def _with_statistics(config: TrainConfig, simulators: Simulators, policy: Policy) -> tuple[Simulators, Centring | None]:
    """What keeps the statistics that go with the parameters; the policy gets its part too. Raises ConfigError."""
    pixels, means = pixels_of(config.environment, simulators.observations), means_of(config.learner, policy)
    shown = normalised(simulators, config.learner, pixels + means)
    own = moments_of(shown).shape[1] - pixels - means
    _, of_pixels, of_layers = np.split(moments_of(shown), [own, own + pixels], axis=1)
    if pixels:
        normalise_frames(policy, simulators.observations, of_pixels)
    return shown, Centring(policy, of_layers) if means else None


def _open_windows(
    config: TrainConfig,
    comm: Intracomm,
    info: RunInfo,
    lease: Lease,
    watchdog: Watchdog,
    flat: FlatParameters,
    moments: Moments,
) -> tuple[Courier, Board, Exchange]:
    """Make all that sends and receives. Collective."""
    keys = config.environment.log_info
    nbytes = window_bytes(config.exchange, flat, comm, moments)
    nbytes += roster_bytes(comm.rank, node_leaders(comm), row_type(keys).itemsize)
    look_ahead(comm, nbytes, info.folder)
    courier = Courier(comm, config.exchange.delivery)
    here = courier.leaders.count(courier.leaders[comm.rank])
    if courier.node_rank(comm.rank) in heirs_among(here)[:HOLDERS_OF_A_NODE]:
        lease.hold()
    board = Board(comm, courier, config.exchange.neighbour_timeout_s, keys, config.run.total_steps)
    attend, roster = board.come_by, board.roster
    settings = config.exchange
    if settings.max_staleness and config.interleaves(comm.size):
        # The bound is in updates, and gossip counts mixes.
        mixes = max(config.learner.rollout_steps, config.learner.epochs * config.learner.minibatches)
        settings = replace(settings, max_staleness=min(settings.max_staleness * mixes, LARGEST_COUNT))
    return courier, board, make_exchange(settings, flat, comm, courier, attend, watchdog, roster, moments)


def _stall_watch(config: TrainConfig, comm: Intracomm, simulators: Simulators) -> StallWatch | None:
    """What watches this rank's learning, if it is this one that speaks of it: ranks that exchange stall together."""
    watched = comm.rank == 0 or config.exchange.exchange == "none"
    return StallWatch(config.record.record_every, max(simulators.actions.choices, default=1)) if watched else None


def _make_gauges(
    config: TrainConfig, comm: Intracomm, courier: Courier, device: torch.device, journal: Journal
) -> Gauges:
    """What looks at this rank, and on the first of each host at the devices that its ranks train on. Collective."""
    uuids = comm.allgather(uuid_of(device))
    here = {uuid for uuid, leader in zip(uuids, courier.leaders, strict=True) if uuid and leader == comm.rank}

    def devices() -> list[Device]:
        return [*gpus(sorted(here)), *processors()]

    looks = courier.leaders[comm.rank] == comm.rank
    return Gauges(journal, config.record.machine_every_s, devices if looks else None)


def _set_up_process(config: TrainConfig, threads: int, device: torch.device) -> None:
    """Set what holds for the whole process, and take back what environments have set."""
    take_process_back()
    if device.type == "cuda":
        # Streams and graphs are those of the current device.
        torch.cuda.set_device(device)
        # Of the ways to a gradient those that add in a fixed order: the same to the bit each time.
        torch.backends.cudnn.deterministic = True
        # What is left for a CPU are copies, and threads that wait for work take it from the simulators'.
        torch.set_num_threads(1)
    else:
        # The threads of a network for flat observations wait for each other longer than they compute.
        torch.set_num_threads(threads_asked_for() or (threads if is_atari(config.environment.env) else 1))


def _precision(
    config: TrainConfig, comm: Intracomm, simulators: Simulators, device: torch.device
) -> tuple[torch.dtype, list[str]]:
    """The number format of this rank's network, and a line on what all ranks have chosen, if they have. Collective."""
    if config.learner.precision != "auto":
        return getattr(torch, config.learner.precision), []

    def trial() -> float:
        seen = simulators.observations
        policy = make_policy(config.policy, seen, simulators.actions, drawn_by(config.run.seed))
        blank = torch.from_numpy(np.zeros((simulators.count, *seen.shape), seen.dtype))
        return speed_of_bfloat16(policy, blank, several=sees_again(config.learner))

    speed = on_all_ranks(comm, lambda: within_memory(trial) if device.type == "cpu" else None)
    return precision_for(speed), [told(comm.allgather(speed))]


def _make_collector(
    config: TrainConfig,
    simulators: Simulators,
    policy: Policy,
    stream: list[int],
    dtype: torch.dtype,
    stopwatch: Stopwatch,
    kernels: Kernels | None,
) -> Collector:
    """The collector, with a game begun in every simulator. Raises ConfigError if one cannot begin."""
    simulator_seed, action_seed = np.random.SeedSequence(stream).generate_state(2)
    generator = make_generator(int(action_seed), next(policy.parameters()).device)
    # Simulator seeds are int32 in ALE, and consecutive for the simulators of a rank.
    seed, steps = int(simulator_seed) >> 2, config.learner.rollout_steps
    with refused(config.environment.env):
        several = sees_again(config.learner)
        return within_memory(
            lambda: Collector(
                simulators, policy, steps, seed, generator, stopwatch, dtype, several=several, kernels=kernels
            )
        )


def _find_checkpoints(
    config: TrainConfig,
    comm: Intracomm,
    info: RunInfo,
    learner: Learner,
    flat: FlatParameters,
    moments: Moments,
    exchange: Exchange,
    rate: float,
) -> Resumption | None:
    """What this rank goes on from. Collective."""
    resumption = find_checkpoints(
        comm,
        info.folder,
        lambda checkpoint: expect(flat, learner, info.run_id, checkpoint, moments),
        largest_bytes(flat),
        log.warning,
        synchronous=exchange.synchronous,
        # Who shares with nobody spoils nobody.
        outdated_s=max(OUTDATED_S, 2 * config.record.checkpoint_every_s) if exchange.topology else math.inf,
    )
    if resumption is None and info.before.ended:
        # Each start writes one before its first update, and none is said to have ended in order if it could not.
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


def _go_on(comm: Intracomm, resumption: Resumption, checkpointer: Checkpointer, board: Board) -> Origin:
    """Give the parts their states back; where the rank counts from. Collective."""
    go_on = comm.allgather(checkpointer.restore(resumption))
    updates = [update for update in resumption.updates if update < LARGEST_COUNT]
    between = f"updates {min(updates):,} to {max(updates):,}"
    lines = [f"resumes from {board.total_steps:,} steps (checkpoints of {between})"]
    if anew := [rank for rank, whether in enumerate(go_on) if not whether]:
        which = "all ranks" if len(anew) == comm.size else f"rank {', '.join(map(str, anew))}"
        lines += [f"simulators and their wrappers are reset on {which}"]
    return Origin(
        update=resumption.learner.facts.update,
        agent_steps=resumption.agent_steps[comm.rank],
        total_steps=board.total_steps,
        time_s=resumption.time_s,
        lines=lines,
    )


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
        # Rows of earlier segments after these updates are of training that was lost.
        about["resumed"] = {
            "time_s": origin.time_s,
            "update": origin.update,
            "agent_steps": origin.agent_steps,
            "size": resumption.size_before if resumption else comm.size,
            "updates": resumption.updates if resumption else [0] * comm.size,
        }
    return about
