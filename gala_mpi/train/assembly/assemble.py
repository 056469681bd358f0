"""Builds a rank's trainer: the order in which its parts are made, from the settings to the first update."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import torch

from gala_mpi.control.disturbed import disturbance_lines
from gala_mpi.control.rate_limit import limit_lines
from gala_mpi.envs.conditions import condition_lines
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import MakeEnv
from gala_mpi.errors import UsageError
from gala_mpi.gossip.topology.mixing import effective_neighbours
from gala_mpi.learning.algorithms.base import Context, algorithm_class
from gala_mpi.learning.algorithms.schedule import rate_of_share
from gala_mpi.learning.policies.model import Model
from gala_mpi.learning.policies.normalisation import NormalisedSimulators, change_environment, moments_of
from gala_mpi.mpi.collective import RankFailureError, on_all_ranks, on_first_rank
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.poller import Poller
from gala_mpi.runs.comparable import environment_of
from gala_mpi.runs.datasets.recording import record, transcribe
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.late_warnings import write_late_warnings
from gala_mpi.runs.lease import Lease
from gala_mpi.runs.private_values import Redactor, concealed
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.assembly.device import choose_device, device_for
from gala_mpi.train.assembly.instruments import describe_devices, open_metrics_file, start_gauges
from gala_mpi.train.assembly.model import (
    choose_precision,
    make_networks,
    set_up_process,
    start_algorithm,
    with_statistics,
    within_memory,
)
from gala_mpi.train.assembly.replay import TransitionLoader, disk_lines
from gala_mpi.train.assembly.simulators import OpenedSimulators, open_simulators, store_description, warn_of_spaces
from gala_mpi.train.assembly.trial import update_fault
from gala_mpi.train.assembly.warm_start import warm_start
from gala_mpi.train.callbacks.base import Callback, Dispatcher
from gala_mpi.train.callbacks.builtin import OutlierWarnings, builtin_callbacks
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.checkpoints.checkpointer import Checkpointer, Identity, make_checkpoint_folder, restore_moments
from gala_mpi.train.checkpoints.origin import find_resumption, resume
from gala_mpi.train.control.mixing import Communication
from gala_mpi.train.control.saving import CheckpointSchedule
from gala_mpi.train.control.stopping import StopRule, UpdateMonitor
from gala_mpi.train.control.tally import RankRecorder
from gala_mpi.train.coordination.cores import share_cores
from gala_mpi.train.coordination.handover import StateLock, UnlockingSimulators
from gala_mpi.train.evaluation.evaluator import evaluating_ranks, make_runner
from gala_mpi.train.evaluation.periodic import EvaluationOnNewSimulators
from gala_mpi.train.evaluation.pooled import EvaluationOnOwnSimulators
from gala_mpi.train.evaluation.stages import ReturnStages
from gala_mpi.train.process_state import take_process_back
from gala_mpi.train.rank import Position, RankDeadlines, StartingPoint
from gala_mpi.train.records.journal import Journal
from gala_mpi.train.records.metrics import Metrics
from gala_mpi.train.settings.scaling import describe, ranks_that_count
from gala_mpi.train.signals import StopRequest
from gala_mpi.train.trainer import Trainer

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def build_trainer(
    config: TrainConfig,
    comm: Intracomm,
    *,
    info: RunInfo,
    lease: Lease,
    watchdog: Watchdog,
    make: MakeEnv,
    stop: StopRequest,
    user_callbacks: Sequence[Callback],
    verbose: bool,
) -> Trainer:
    """Build this rank's trainer, ready for its first update. Collective.

    After either of the errors below nothing is left open, so the process may train again.

    Args:
        config: The run's settings, before the simulators have decided any.
        comm: The ranks that learn.
        info: The run's folder, id and segment.
        lease: The lease on that folder.
        watchdog: Ends the process when a deadline passes.
        make: Makes one environment.
        stop: Is set by a signal.
        user_callbacks: They are called after the built-in ones.
        verbose: Whether progress is printed.

    Raises:
        UsageError: On all ranks, if the run cannot start, or one of its files cannot be made.
        RankFailureError: On all ranks, if a user's code fails.
    """
    cores = share_cores(comm)
    deadlines = RankDeadlines(watchdog, config)
    if config.run.device == "cuda":
        # A missing GPU is reported before the simulators start, which may take minutes.
        on_all_ranks(comm, lambda: choose_device(comm, "cuda"))
    windows = ExitStack()
    with ExitStack() as undo:
        try:
            simulators = open_simulators(config, comm, info, make=make, threads=cores.threads, undo=undo)
            config = simulators.config
            runner = on_all_ranks(
                comm,
                lambda: make_runner(
                    config, comm, simulators.raw, folder=info.folder, make=make, deadlines=deadlines, undo=undo
                ),
            )
            set_up_process(config, cores.threads)
            trainer, callbacks = _build_around(
                simulators,
                comm,
                info=info,
                lease=lease,
                deadlines=deadlines,
                stop=stop,
                oversubscribed=cores.oversubscribed,
                undo=undo,
                windows=windows,
            )
            warn_of_spaces(config, comm, simulators.raw)
            on_first_rank(comm, lambda: store_description(simulators, info))
        except (UsageError, RankFailureError):
            # Freeing is collective, and only these errors are raised on all ranks.
            windows.close()
            raise
        undo.pop_all()

    trainer.stop_rule.agree_on_start()
    if runner is not None:
        callbacks.append(EvaluationOnNewSimulators(trainer, runner))
    if simulators.own is not None:
        callbacks.append(EvaluationOnOwnSimulators(trainer, simulators.own))
    callbacks += [trainer.stages, *builtin_callbacks(trainer, verbose=verbose), *user_callbacks]
    state = TrainingState(
        config=config,
        folder=info.folder,
        comm=comm,
        policy=trainer.model.actor,
        position=trainer.position,
        peers=trainer.peers,
        stop_rule=trainer.stop_rule,
        metrics=trainer.recorder.metrics,
        lock=trainer.lock,
        stopwatch=trainer.stopwatch,
        save=trainer.checkpoints.save,
    )
    trainer.callbacks.connect(state, callbacks)
    return trainer


def _build_around(
    opened: OpenedSimulators,
    comm: Intracomm,
    *,
    info: RunInfo,
    lease: Lease,
    deadlines: RankDeadlines,
    stop: StopRequest,
    oversubscribed: bool,
    undo: ExitStack,
    windows: ExitStack,
) -> tuple[Trainer, list[Callback]]:
    """Build a trainer around its simulators, and return it with the callbacks that its parts need. Collective."""
    config = opened.config
    simulators = opened.policy_view
    spaces = Spaces.of(simulators)
    position = Position()
    poller = Poller()
    lock = StateLock(deadlines)
    callbacks = Dispatcher(lock.released)
    journal = Journal(
        comm.rank,
        position.now_s,
        redact=Redactor.of(config.as_dict()),
        store_late=partial(write_late_warnings, info.folder, info.segment, comm.rank),
    )

    # The networks, and the statistics by which their inputs are normalised.
    networks = make_networks(config, comm, simulators)
    trial = partial(update_fault, config, simulators)
    device = on_all_ranks(comm, lambda: choose_device(comm, device_for(config, networks), trial))
    model = on_all_ranks(comm, lambda: within_memory(lambda: Model(*networks, device)))
    flat = model.flat
    if spec_for(config.learner.algorithm).records_transitions(config):
        on_all_ranks(comm, lambda: transcribe(config, simulators, info.segment, comm.rank))
    unlocking = UnlockingSimulators(simulators, lock)
    normalised, statistics = on_all_ranks(comm, lambda: with_statistics(config, unlocking, model.actor, info))
    moments = moments_of(normalised)
    stopwatch = Stopwatch(torch.cuda.synchronize if config.run.profile and device.type == "cuda" else None)

    # The links to the other ranks.
    peers = Communication(
        config,
        comm,
        flat=flat,
        moments=moments,
        transition_row=spaces.row,
        folder=info.folder,
        lease=lease,
        position=position,
        lock=lock,
        deadlines=deadlines,
        stopwatch=stopwatch,
        poller=poller,
        before_gradient=partial(callbacks.emit_directly, "on_gradient"),
        oversubscribed=oversubscribed,
    )
    windows.callback(peers.free)
    exchange = peers.exchange
    batch = simulators.count * config.learner.rollout_steps
    stop_rule = StopRule(
        config.run, comm, batch=batch, position=position, peers=peers, stop=stop, lease=lease, journal=journal
    )

    # The algorithm, whose learning rate goes by the ranks that it learns with.
    group_size = peers.relay.size if peers.relay else 1
    counted_ranks = ranks_that_count(config, comm.size, lambda: _effective_neighbours(comm, peers), group_size)
    context = Context(
        config=config,
        ranks=comm.size,
        model=model,
        simulators=normalised,
        statistics=statistics,
        rate=lambda: rate_of_share(config, comm.size, counted_ranks, exchange.share, group_size),
        peers=peers,
        loop=UpdateMonitor(
            position=position, stop_rule=stop_rule, deadlines=deadlines, stopwatch=stopwatch, poller=poller
        ),
        stopwatch=stopwatch,
        unattended=simulators,
    )
    algorithm = on_all_ranks(comm, lambda: within_memory(lambda: algorithm_class(config.learner.algorithm)(context)))

    # Its state: new, from --init-from, or from the run's checkpoints and stored transitions.
    folder = on_all_ranks(comm, lambda: make_checkpoint_folder(info.folder, comm.rank, config.record.keep_checkpoints))
    identity = Identity(info.run_id, info.segment, comm.rank, comm.size, concealed(config.as_dict(), info.key))
    checkpointer = Checkpointer(
        folder,
        identity,
        flat=flat,
        moments=moments,
        algorithm=algorithm,
        exchange=exchange,
        run_table=peers.run_table,
        stopwatch=stopwatch,
        every_s=config.record.checkpoint_every_s,
        simulators=config.environment.simulators,
    )
    resumption = None
    if info.segment:
        resumption = find_resumption(
            config, comm, info, algorithm=algorithm, flat=flat, moments=moments, exchange=exchange, rate=context.rate()
        )
    entropy = [config.run.seed, comm.rank]
    start_lines: list[str] = []
    if resumption is not None:
        # Simulators that cannot continue begin anew, and not with the episodes that they began with before.
        entropy += [info.segment, resumption.learner.facts.update]
        # The first observations are normalised by these statistics.
        restore_moments(moments, resumption)
    elif config.run.init_from:
        start_lines = warm_start(config, comm, flat, moments, simulators.observations)
        change_environment(normalised)
        algorithm.change_environment()
    loader = TransitionLoader(config, comm, info, spaces, resumption)
    algorithm.refill(loader.load)
    resumption = loader.resumption
    dtype, precision_lines = choose_precision(config, comm, algorithm, device)
    on_all_ranks(comm, lambda: start_algorithm(config, algorithm, entropy, device, dtype))
    take_process_back()
    peers.keeps_rollouts = algorithm.saves_partial_rollout
    start = StartingPoint()
    if resumption is not None:
        start, start_lines = resume(comm, info, resumption, checkpointer=checkpointer, algorithm=algorithm, peers=peers)
        if environment_of(resumption.learner.facts.config) != environment_of(identity.config):
            change_environment(normalised)

    # The rank's files.
    transitions = None
    storage_lines = loader.lines
    if simulators.transcriber:
        transitions = on_all_ranks(comm, lambda: record(config, simulators, info.folder, info.segment, comm.rank))
        undo.callback(transitions.close)
        storage_lines += disk_lines(config, spaces, info.folder, start.total_steps)
    # All ranks count their time from the same instant, and from then on by a clock that is never set back.
    comm.Barrier()
    position.start_from(start)
    file = open_metrics_file(
        config, comm, info, exchange=exchange, start=start, resumption=resumption, device=device, dtype=dtype
    )
    undo.callback(file.close)
    undo.callback(journal.close, file)
    journal.write(file, start.update)
    if info.segment:
        journal.log("resumed", "; ".join(start_lines) or "starts from scratch: there was no checkpoint")
    gauges = start_gauges(comm, peers.progress_thread.leaders, device, journal, config.record.machine_every_s)
    undo.callback(gauges.close)
    # Ranks that exchange stall together, so one of them warns.
    review = algorithm.review if comm.rank == 0 or config.exchange.exchange == "none" else None
    recorder = RankRecorder(
        config,
        comm.size,
        metrics=Metrics(
            file, config, flat=flat, exchange=exchange, stopwatch=stopwatch, begin_s=start.time_s, review=review
        ),
        journal=journal,
        transitions=transitions,
        position=position,
        simulators=simulators,
        run_table=peers.run_table,
        checkpointer=checkpointer,
        deadlines=deadlines,
        stopwatch=stopwatch,
    )
    checkpoints = CheckpointSchedule(
        config,
        info,
        checkpointer=checkpointer,
        algorithm=algorithm,
        recorder=recorder,
        position=position,
        lock=lock,
        deadlines=deadlines,
        stopwatch=stopwatch,
        callbacks=callbacks,
    )

    trainer = Trainer(
        config=config,
        comm=comm,
        info=info,
        lease=lease,
        simulators=simulators,
        model=model,
        algorithm=algorithm,
        peers=peers,
        position=position,
        stop_rule=stop_rule,
        recorder=recorder,
        checkpointer=checkpointer,
        checkpoints=checkpoints,
        callbacks=callbacks,
        stages=ReturnStages(
            config, start, simulators=simulators.count, stop_rule=stop_rule, checkpointer=checkpointer, lock=lock
        ),
        gauges=gauges,
        lock=lock,
        deadlines=deadlines,
        stopwatch=stopwatch,
        poller=poller,
        description=[
            *start_lines,
            describe_devices(comm, device),
            *_describe_simulators(opened, info, comm.size),
            *describe(config, comm.size, counted_ranks, simulators.agents, group_size),
            *precision_lines,
            *storage_lines,
        ],
    )
    warnings = normalised.normaliser.warnings if isinstance(normalised, NormalisedSimulators) else None
    return trainer, [OutlierWarnings(warnings)] if warnings else []


def _effective_neighbours(comm: Intracomm, peers: Communication) -> float:
    """Count the ranks whose gradients reach this one. Only rank 0 computes it, as it takes the graph. Collective."""
    topology = peers.exchange.topology
    return float(comm.bcast(effective_neighbours(topology) if topology and comm.rank == 0 else 1))


def _describe_simulators(opened: OpenedSimulators, info: RunInfo, ranks: int) -> list[str]:
    config = opened.config
    lines = [
        *kind_of(config.environment).first_lines(info.folder, ranks, evaluating_ranks(config, ranks)),
        *condition_lines(config.environment, ranks),
        *disturbance_lines(config, opened.policy_view),
        *limit_lines(opened.policy_view),
    ]
    if opened.raw.isolated:
        lines.append("simulators: they share state within a process, so each has a worker of its own")
    if opened.own:
        lines.append(
            "evaluations: on the simulators of training, between their episodes; these steps are beyond the budget"
        )
    return lines
