"""The metrics that a simulator declares itself, which are logged without --log-info."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from gala_mpi.envs.environments import Simulators
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.runs.run_folder import RunInfo, complete_config
from gala_mpi.settings import TrainConfig

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def with_metrics(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> TrainConfig:
    """With the metrics that rank 0's simulator declares in --log-info, and stored so for `watch`. Collective."""
    before = config.environment.log_info
    if not (added := [key for key in comm.bcast(simulators.chain.metrics) if key not in before]):
        return config
    config = replace(config, environment=replace(config.environment, log_info=(*before, *added)))
    on_all_ranks(comm, lambda: complete_config(config, info) if comm.rank == 0 else None)
    return config
