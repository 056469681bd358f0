"""Opens a rank's simulators, aligns them with those of the other ranks, and fills in the settings that they decide."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from gala_mpi.control.policy_view import policy_view
from gala_mpi.envs.checks.scales import action_warnings, scale_warnings, watch_signals
from gala_mpi.envs.conditions import compare_spaces
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import layout_of
from gala_mpi.envs.making import MakeEnv, make_simulators
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.envs.space_json import describe_spaces
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.evaluation.episodes import longest_episode
from gala_mpi.evaluation.policy import check_unedited
from gala_mpi.files import first_line
from gala_mpi.mpi.collective import on_all_ranks, on_first_rank
from gala_mpi.runs.controller_file import write_digests
from gala_mpi.runs.run_folder import RunInfo, complete_config
from gala_mpi.runs.signals import write_signals
from gala_mpi.runs.spaces_file import SPACES_FILE, write_spaces
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.derive import for_ranks
from gala_mpi.train.assembly.suitability import check_signals, match_simulators
from gala_mpi.train.assembly.warm_start import adopt_layout
from gala_mpi.train.evaluation.evaluator import evaluating_ranks
from gala_mpi.train.evaluation.own_simulator import OwnSimulator
from gala_mpi.train.settings.defaults import for_spaces
from gala_mpi.train.settings.own_simulators import evaluates_on_own

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class OpenedSimulators:
    """A rank's simulators, with what their opening has found out.

    Attributes:
        config: The settings, including those that the simulators have decided.
        raw: The simulators themselves.
        own: The layer above them that runs evaluations, under --eval-simulators own.
        policy_view: The top layer, which has the observations and actions of the policy.
        controller_digests: The digests of the base controller's code, if there is one.
    """

    config: TrainConfig
    raw: Simulators
    own: OwnSimulator | None
    policy_view: Simulators
    controller_digests: dict[str, str] | None


def open_simulators(
    config: TrainConfig, comm: Intracomm, info: RunInfo, *, make: MakeEnv, threads: int, undo: ExitStack
) -> OpenedSimulators:
    """Start this rank's simulators and check them. Collective.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        info: The run's folder, whose stored settings are completed.
        make: Makes one environment.
        threads: This rank's share of the cores.
        undo: Closes the simulators if the start fails.

    Raises:
        UsageError: On all ranks, if the simulators cannot be made or do not suit the run.
        RankFailureError: On all ranks, if a user's code fails.
    """
    on_first_rank(comm, lambda: compare_spaces(config, make))
    raw = on_all_ranks(comm, lambda: _make(config, comm, info, make=make, threads=threads, undo=undo))
    config = _settle_masks(config, comm, info, raw)
    adopt_layout(config, comm, info, raw)
    match_simulators(config, comm, info, raw)
    check_signals(config, comm, info, raw)
    # The metrics that a simulator declares itself are logged without --log-info, and stored so for `watch`.
    log_info = config.environment.log_info
    if declared := [key for key in comm.bcast(raw.chain.metrics) if key not in log_info]:
        config = _store(_with_environment(config, log_info=(*log_info, *declared)), comm, info)
    controller = config.environment.base_controller
    digests = on_first_rank(comm, lambda: check_unedited(info.folder, controller) if controller else None)

    own = None
    if evaluates_on_own(config, comm.size):
        own = OwnSimulator(raw, longest_episode(config.environment, raw))
    environment = config.as_played().environment
    view = on_all_ranks(comm, lambda: policy_view(environment, own or raw))
    if config.learner.from_spaces:
        config = _store(for_spaces(config, view.observations, view.actions), comm, info)
    if raw.agents > 1:
        # This is not stored: the next start derives it again.
        config = for_ranks(config, comm.size, raw.agents)
    return OpenedSimulators(config, raw, own, view, digests)


def _make(
    config: TrainConfig, comm: Intracomm, info: RunInfo, *, make: MakeEnv, threads: int, undo: ExitStack
) -> Simulators:
    # Importing it starts MPI.
    from gala_mpi.mpi.window import may_call_from_threads

    environment = config.environment
    entropy = [config.run.seed, comm.rank, info.segment] if info.segment else [config.run.seed, comm.rank]
    site = Site(comm.rank * environment.simulators, seeds_of(entropy)[0], info.folder, discount=config.learner.gamma)
    # The launch has seeded this rank by its number in the whole job.
    stream = config.run.seed, comm.rank * environment.ranks_per_simulator
    kind = kind_of(environment)
    may_use_threads = may_call_from_threads() or not kind.traits.calls_mpi
    apart = spec_for(config.learner.algorithm).asynchronous_simulators and may_use_threads
    if kind.pool:
        kind.pool.reserve(kind.config.simulators, evaluating_ranks(config, comm.size))
    simulators = make_simulators(environment, threads, make, stream=stream, site=site, apart=apart, find_masks=True)
    undo.callback(simulators.close)
    return simulators


def _settle_masks(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> TrainConfig:
    """Store whether the simulators use action masks, if the settings have left that open. Collective."""
    if config.environment.action_masks is not None:
        return config
    masked = comm.allgather(simulators.observations.inner is not None)
    if any(masked) != all(masked):
        hint = "let every reset give a mask, or ignore them with --no-action-masks"
        raise ConfigError.because("env", f"only the simulators of some ranks offer action masks; {hint}")
    return _store(_with_environment(config, action_masks=masked[0]), comm, info)


def _with_environment(config: TrainConfig, **changes: Any) -> TrainConfig:
    return replace(config, environment=replace(config.environment, **changes))


def _store(config: TrainConfig, comm: Intracomm, info: RunInfo) -> TrainConfig:
    """Replace this segment's stored settings, and return them. Collective."""
    on_first_rank(comm, lambda: complete_config(config, info))
    return config


def warn_of_spaces(config: TrainConfig, comm: Intracomm, simulators: Simulators) -> None:
    """Warn of observations and actions on a scale that hinders learning, after the first reset. Collective."""
    # A space that is wrong mostly is so on all ranks. Only the lowest rank that has noticed it says so.
    if any(comm.allgather(simulators.checks.outside_space is not None)[: comm.rank]):
        simulators.checks.skip_bounds()
    if comm.rank == 0 and simulators.first is not None:
        watch_signals(config, simulators)
        inputs = scale_warnings(config, simulators.observations, simulators.first)
        for warning in (*inputs, *action_warnings(config, simulators.actions)):
            log.warning("%s", warning)


def store_description(opened: OpenedSimulators, info: RunInfo) -> None:
    """Store the simulators' layout, signals, base controller and own files in the run's folder. Raises UsageError."""
    environment = opened.config.environment
    raw = opened.raw
    spaces = describe_spaces(raw.observations.unmasked.space, raw.actions.space)
    try:
        write_spaces(info.folder, layout_of(raw, environment), spaces)
    except OSError as error:
        raise UsageError(f"{info.folder / SPACES_FILE} cannot be written: {first_line(error)}") from error
    write_signals(info.folder, raw.chain.signals)
    if opened.controller_digests is not None:
        write_digests(info.folder, opened.controller_digests)
    kind_of(environment).stored_in(info.folder).write()
