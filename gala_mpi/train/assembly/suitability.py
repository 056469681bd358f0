"""Checks at the start of a run for environments and networks that would train to a silently wrong result.

A new run is refused. A resumed one gets a warning instead: what is stored must stay usable.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.layout import adopt, layout_of
from gala_mpi.errors import ConfigError
from gala_mpi.learning.policies.network_checks import flaw_of
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.user_module import is_user_module
from gala_mpi.mpi.collective import on_all_ranks, on_first_rank
from gala_mpi.runs.datasets.loading import run_of
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.runs.signals import compare_signals
from gala_mpi.runs.spaces_file import read_spaces
from gala_mpi.settings import TrainConfig

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


def match_simulators(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Give all ranks the run's layout of the spaces, or that of rank 0, and check their wrappers. Collective.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        info: The run's folder and segment.
        simulators: This rank's simulators.

    Raises:
        UsageError: They would train to a silently wrong result. A resumed run only gets a warning, to stay usable.
    """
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
    """Compare the signals' names, units and period with those of each run that this one builds on. Collective.

    Args:
        config: The run's settings, which name those runs.
        comm: The ranks that learn.
        info: The run's folder and segment.
        simulators: This rank's simulators.

    Raises:
        UsageError: The same signals come in another order.
    """
    runs = [("replay_from", run_of(Path(source))) for source in config.run.replay_from]
    if info.segment:
        runs = [("resume", info.folder)]
    elif config.run.init_from:
        runs.append(("init_from", config.run.init_from))

    def check() -> None:
        for setting, run in runs:
            for warning in compare_signals(simulators.chain.signals, run, setting):
                log.warning("%s", warning)

    on_first_rank(comm, check)


def checked_network(config: TrainConfig, policy: Policy, rank: int) -> Policy:
    """Check a user's own network on the CPU, and return the policy. A flaw is a ConfigError, or on a resume a
    warning.
    """
    name = config.policy.network
    if is_user_module(name) and (flaw := flaw_of(policy.body, policy.inputs.shape)):
        if config.run.resume is None:
            raise ConfigError.because("network", f"{name}: {flaw}")
        if rank == 0:
            log.warning("--network: %s: %s", name, flaw)
    return policy
