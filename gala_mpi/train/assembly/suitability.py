"""Checks at the start of a run for environments and networks that would train to a silently wrong result.

A new run is refused. A resumed one gets a warning instead: what is stored must stay usable.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.control.controller_digests import check_unedited
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.layout import adopt, layout_of
from gala_mpi.envs.space_json import describe_spaces
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.files import first_line
from gala_mpi.learning.policies.network_checks import flaw_of
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.user_module import is_user_module
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.runs.controller_file import write_digests
from gala_mpi.runs.datasets.loading import run_of
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.runs.signals import compare_signals, write_signals
from gala_mpi.runs.spaces_file import SPACES_FILE, read_spaces, write_spaces
from gala_mpi.settings import TrainConfig

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


def match_simulators(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Give all ranks the run's layout, or that of rank 0, and check their wrappers. Collective. Raises UsageError."""
    stored = on_all_ranks(comm, lambda: read_spaces(info.folder) if comm.rank == 0 and info.segment else None)
    layout, whose = comm.bcast((stored, "the run") if stored else (layout_of(simulators, config.environment), "rank 0"))

    def match() -> list[str]:
        chain = simulators.chain
        if chain.normalising and not info.segment:
            raise ConfigError.because("wrapper" if config.environment.wrapper else "env", chain.lost_statistics)
        return [*adopt(simulators, config.environment, layout, whose), *chain.warnings]

    warnings = comm.gather(on_all_ranks(comm, match)) or []
    for warning in dict.fromkeys(text for of_rank in warnings for text in of_rank if text):
        log.warning("%s", warning)


def check_signals(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Compare names, units and period with those of each run that this one builds on. Collective. Raises UsageError."""
    runs = [("replay_from", run_of(Path(source))) for source in config.run.replay_from]
    if info.segment:
        runs = [("resume", info.folder)]
    elif config.run.init_from:
        runs.append(("init_from", config.run.init_from))

    def check() -> None:
        for setting, run in runs:
            for warning in compare_signals(simulators.chain.signals, run, setting):
                log.warning("%s", warning)

    on_all_ranks(comm, lambda: check() if comm.rank == 0 else None)


def check_controller(config: TrainConfig, comm: Intracomm, info: RunInfo) -> dict[str, str] | None:
    """Give rank 0 the base controller's digests. Collective. Raises UsageError, also if it was edited."""
    name = config.environment.base_controller
    return on_all_ranks(comm, lambda: check_unedited(info.folder, name) if name and comm.rank == 0 else None)


def keep_controller(comm: Intracomm, info: RunInfo, digests: dict[str, str] | None) -> None:
    """Store what `check_controller` gave in the run's folder. Collective. Raises UsageError."""
    on_all_ranks(comm, lambda: None if digests is None else write_digests(info.folder, digests))


def keep_layout(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Store the simulators' layout and signals in the run's folder. Collective. Raises UsageError."""

    def write() -> None:
        spaces = describe_spaces(simulators.observations.unmasked.space, simulators.actions.space)
        try:
            write_spaces(info.folder, layout_of(simulators, config.environment), spaces)
        except OSError as error:
            raise UsageError(f"{info.folder / SPACES_FILE} cannot be written: {first_line(error)}") from error
        write_signals(info.folder, simulators.chain.signals)

    on_all_ranks(comm, lambda: write() if comm.rank == 0 else None)


def checked_network(config: TrainConfig, policy: Policy, rank: int) -> Policy:
    """The policy, which is on the CPU. Local. Raises ConfigError if a new run's own network is flawed."""
    name = config.policy.network
    if is_user_module(name) and (flaw := flaw_of(policy.body, policy.inputs.shape)):
        if config.run.resume is None:
            raise ConfigError.because("network", f"{name}: {flaw}")
        if rank == 0:
            log.warning("--network: %s: %s", name, flaw)
    return policy
