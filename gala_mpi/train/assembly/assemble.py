"""The assembly of a rank: in which order its parts are made, from the configuration to the first update."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

import torch

from gala_mpi.control.disturbed import disturbance_lines
from gala_mpi.control.policy_view import policy_view
from gala_mpi.control.rate_limit import limit_lines
from gala_mpi.envs.checks.scales import action_warnings, scale_warnings, watch_signals
from gala_mpi.envs.conditions import compare_spaces, condition_lines
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import make_simulators
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.evaluation.episodes import longest_episode
from gala_mpi.gossip.topology.mixing import effective_neighbours
from gala_mpi.learning.algorithms.base import Context, Controls
from gala_mpi.learning.algorithms.schedule import rate_of_share
from gala_mpi.learning.policies.model import Model
from gala_mpi.learning.policies.normalisation import NormalisedSimulators, change_environment, moments_of
from gala_mpi.mpi.collective import RankFailureError, on_all_ranks
from gala_mpi.mpi.window import may_call_from_threads
from gala_mpi.poller import Poller
from gala_mpi.runs.comparable import environment_of
from gala_mpi.runs.datasets.recording import record, transcribe
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.private_values import concealed
from gala_mpi.runs.run_folder import complete_config
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.assembly.declared_metrics import with_metrics
from gala_mpi.train.assembly.device import choose_device, device_for
from gala_mpi.train.assembly.instruments import device_line, make_gauges, open_records
from gala_mpi.train.assembly.model import (
    choose_precision,
    make_networks,
    set_up_process,
    start,
    with_statistics,
    within_memory,
)
from gala_mpi.train.assembly.replay import StoredTransitions, disk_lines
from gala_mpi.train.assembly.suitability import (
    check_controller,
    check_signals,
    keep_controller,
    keep_layout,
    match_simulators,
)
from gala_mpi.train.assembly.trial import update_fault
from gala_mpi.train.assembly.warm_start import adopt_layout, warm_start
from gala_mpi.train.assembly.windows import open_streams, open_windows
from gala_mpi.train.checkpoints.checkpointer import (
    Checkpointer,
    Identity,
    Parts,
    make_checkpoint_folder,
    restore_moments,
)
from gala_mpi.train.checkpoints.origin import Origin, find_resumption, resume
from gala_mpi.train.coordination.cores import threads_of
from gala_mpi.train.coordination.handover import AttendedSimulators, Handover
from gala_mpi.train.evaluation.evaluator import Evaluator, evaluating_ranks, make_evaluator
from gala_mpi.train.evaluation.own_simulator import OwnSimulator
from gala_mpi.train.process_state import take_process_back
from gala_mpi.train.rank import Rank, Setup, file_timeout_s
from gala_mpi.train.records.metrics import Metrics
from gala_mpi.train.settings.defaults import for_spaces
from gala_mpi.train.settings.own_simulators import evaluates_on_own
from gala_mpi.train.settings.scaling import describe, for_ranks, ranks_that_count

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

OWN_EVALUATIONS = (
    "evaluations: on the simulators of training, between their episodes; these steps are beyond the budget"
)
ISOLATED = "simulators: they share state within a process, so each has a worker of its own"
log = logging.getLogger(__name__)


def assemble(config: TrainConfig, setup: Setup, controls: Controls) -> Rank:
    """Make the parts of this rank. Collective.

    Raises UsageError, on all ranks, if the run cannot be, or a file of it cannot be made; RankFailureError if a user's
    code fails. Then nothing is left open: the process may train again.
    """
    comm, windows = setup.comm, ExitStack()
    threads = threads_of(comm)
    if config.run.device == "cuda":
        # Before the simulators, which may take minutes to start.
        on_all_ranks(comm, lambda: choose_device(comm, "cuda"))
    on_all_ranks(comm, lambda: compare_spaces(config, setup.make) if comm.rank == 0 else None)
    with ExitStack() as undo:
        simulators = on_all_ranks(comm, lambda: _simulators(config, setup, threads, undo))
        config = _with_masks_settled(config, setup, simulators)
        adopt_layout(config, setup, simulators)
        match_simulators(config, comm, setup.info, simulators)
        check_signals(config, comm, setup.info, simulators)
        config = with_metrics(config, comm, setup.info, simulators)
        digests = check_controller(config, comm, setup.info)
        own = None
        if evaluates_on_own(config, comm.size):
            own = OwnSimulator(simulators, longest_episode(config.environment, simulators))
        played = config.as_played().environment
        acted_on = on_all_ranks(comm, lambda: policy_view(played, cast("Simulators", own or simulators)))
        if config.learner.from_spaces:
            config = for_spaces(config, acted_on.observations, acted_on.actions)
            on_all_ranks(comm, lambda: complete_config(config, setup.info) if comm.rank == 0 else None)
        # Not stored: the next start derives it again.
        config = for_ranks(config, comm.size, simulators.agents) if simulators.agents > 1 else config
        evaluator = on_all_ranks(comm, lambda: make_evaluator(config, setup, simulators, undo))
        set_up_process(config, threads)
        try:
            rank = _around(acted_on, evaluator, own, config, setup, controls, windows)
            for file in rank.files:
                undo.callback(file.close)
            for part in (rank.journal, rank.gauges):
                undo.callback(part.close)
            _warn_of_spaces(config, comm, simulators)
            keep_layout(config, comm, setup.info, simulators)
            keep_controller(comm, setup.info, digests)
            on_all_ranks(comm, lambda: kind_of(config.environment).store(setup.info.folder) if comm.rank == 0 else None)
        except (UsageError, RankFailureError):
            # Freeing is collective, and only these are raised on all ranks.
            windows.close()
            raise
        undo.pop_all()
    return rank


def _simulators(config: TrainConfig, setup: Setup, threads: int, undo: ExitStack) -> Simulators:
    environment, rank, segment = config.environment, setup.comm.rank, setup.info.segment
    seed = seeds_of([config.run.seed, rank, *([segment] if segment else [])])[0]
    site = Site(rank * environment.simulators, seed, setup.info.folder, discount=config.learner.gamma)
    # By the rank's number in the whole job, as the launch has seeded it.
    stream = config.run.seed, rank * environment.ranks_per_simulator
    kind = kind_of(environment)
    may_use_threads = may_call_from_threads() or not kind.calls_mpi
    apart = spec_for(config.learner.algorithm).asynchronous_simulators and may_use_threads
    kind.reserve_for_evaluation(evaluating_ranks(config, setup.comm.size))
    simulators = make_simulators(
        environment, threads, setup.make, stream=stream, site=site, apart=apart, find_masks=True
    )
    undo.callback(simulators.close)
    return simulators


def _with_masks_settled(config: TrainConfig, setup: Setup, simulators: Simulators) -> TrainConfig:
    """Store whether the simulators use action masks, if the settings have left that open. Collective."""
    if config.environment.action_masks is not None:
        return config
    comm = setup.comm
    masked = comm.allgather(simulators.observations.inner is not None)
    if any(masked) != all(masked):
        remedy = "let every reset give a mask, or ignore them with --no-action-masks"
        raise ConfigError.because("env", f"only the simulators of some ranks offer action masks; {remedy}")
    settled = replace(config, environment=replace(config.environment, action_masks=masked[0]))
    on_all_ranks(comm, lambda: complete_config(settled, setup.info) if comm.rank == 0 else None)
    return settled


def _warn_of_spaces(config: TrainConfig, comm: Intracomm, simulators: Simulators) -> None:
    # What is wrong with a space is mostly so on all ranks. The first that has seen it tells it.
    if any(comm.allgather(simulators.checks.outside_space is not None)[: comm.rank]):
        simulators.checks.skip_bounds()
    if comm.rank == 0 and simulators.first is not None:
        watch_signals(config, simulators)
        inputs = scale_warnings(config, simulators.observations, simulators.first)
        for warning in (*inputs, *action_warnings(config, simulators.actions)):
            log.warning("%s", warning)


def _around(
    simulators: Simulators,
    evaluator: Evaluator | None,
    own: OwnSimulator | None,
    config: TrainConfig,
    setup: Setup,
    controls: Controls,
    windows: ExitStack,
) -> Rank:
    """Make all parts but the simulators. Collective."""
    comm, info = setup.comm, setup.info
    handover = Handover(setup.watchdog, file_timeout_s(config))
    networks, trial = make_networks(config, comm, simulators), partial(update_fault, config, simulators)
    device = on_all_ranks(comm, lambda: choose_device(comm, device_for(config, networks), trial))
    model = on_all_ranks(comm, lambda: within_memory(lambda: Model(*networks, device)))
    spec, spaces = spec_for(config.learner.algorithm), Spaces.of(simulators)
    if spec.records_transitions(config):
        on_all_ranks(comm, lambda: transcribe(config, simulators, info.segment, comm.rank))
    policy, flat, poller = model.actor, model.flat, Poller()
    attended = cast("Simulators", AttendedSimulators(simulators, handover))
    shown, statistics = on_all_ranks(comm, lambda: with_statistics(config, attended, policy, info))
    moments = moments_of(shown)
    stopwatch = Stopwatch(torch.cuda.synchronize if config.run.profile and device.type == "cuda" else None)
    progress_thread, run_table, exchange, relay = open_windows(
        config, setup, flat, moments, handover, stopwatch, poller, spaces.row
    )
    shared, evaluations = open_streams(config, comm, progress_thread, spaces.row)
    for part in (evaluations, shared, relay, run_table, exchange, progress_thread):
        if part is not None:
            windows.callback(part.free)

    def effective() -> float:
        # One rank: it takes the whole graph.
        return float(comm.bcast(effective_neighbours(exchange.topology) if exchange.topology and comm.rank == 0 else 1))

    group_size = relay.size if relay else 1
    counted = ranks_that_count(config, comm.size, effective, group_size)

    def rate() -> float:
        return rate_of_share(config, comm.size, counted, exchange.share, group_size)

    context = Context(config, comm.size, model, shown, statistics, rate, controls, stopwatch, simulators)
    algorithm = on_all_ranks(comm, lambda: within_memory(lambda: spec.build(context)))
    folder = on_all_ranks(comm, lambda: make_checkpoint_folder(info.folder, comm.rank, config.record.keep_checkpoints))
    resumption = (
        find_resumption(config, comm, info, algorithm, flat, moments, exchange, rate()) if info.segment else None
    )
    stream, lines = [config.run.seed, comm.rank], []
    if resumption is None:
        lines = warm_start(config, comm, flat, moments, simulators.observations)
        if config.run.init_from:
            change_environment(shown)
            algorithm.change_environment()
    else:
        # What cannot go on begins anew, and not with what it began with before.
        stream += [info.segment, resumption.learner.facts.update]
        # The first observations are seen by them.
        restore_moments(moments, resumption)
    on_disk = StoredTransitions(config, setup, spaces, resumption)
    algorithm.refill(on_disk.load)
    resumption = on_disk.resumption
    stored = on_disk.lines

    dtype, precision = choose_precision(config, comm, algorithm, device)
    on_all_ranks(comm, lambda: start(config, algorithm, stream, device, dtype))
    take_process_back()
    parts = Parts(flat, moments, algorithm, exchange, run_table, stopwatch, poller, relay, shared, evaluations)
    identity = Identity(info.run_id, info.segment, comm.rank, comm.size, concealed(config.as_dict(), info.key))
    checkpointer = Checkpointer(
        folder, parts, identity, config.record.checkpoint_every_s, config.environment.simulators
    )
    origin = Origin(lines=lines) if resumption is None else resume(comm, info, resumption, checkpointer, parts)
    if resumption and environment_of(resumption.learner.facts.config) != environment_of(identity.config):
        change_environment(shown)

    transitions = None
    if simulators.transcriber:
        transitions = on_all_ranks(comm, lambda: record(config, simulators, info.folder, info.segment, comm.rank))
        stored += disk_lines(config, spaces, info.folder, origin.total_steps)
    recorder, journal, position = open_records(config, setup, parts, resumption, origin, dtype)
    # Ranks that exchange stall together.
    review = algorithm.review if comm.rank == 0 or config.exchange.exchange == "none" else None
    metrics = Metrics(recorder, config, flat, exchange, stopwatch, origin.time_s, review)
    gauges = make_gauges(config, comm, progress_thread, device, journal)
    chosen = [
        device_line(comm, device),
        *kind_of(config.environment).first_lines(info.folder, comm.size, evaluating_ranks(config, comm.size)),
        *condition_lines(config.environment, comm.size),
        *disturbance_lines(config, simulators),
        *limit_lines(simulators),
        *([ISOLATED] if simulators.isolated else []),
        *([OWN_EVALUATIONS] if own else []),
        *describe(config, comm.size, counted, simulators.agents, group_size),
        *precision,
        *stored,
    ]
    return Rank(
        config, setup, simulators, evaluator, policy, progress_thread, handover, parts,
        checkpointer, recorder, metrics, journal, gauges, origin, position, chosen, transitions,
        shown.normaliser.warnings if isinstance(shown, NormalisedSimulators) else None, own,
    )  # fmt: skip
