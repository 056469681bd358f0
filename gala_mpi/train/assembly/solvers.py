"""What a solver adds to the assembly of a rank: an instance for evaluation, its metrics, and a line on its logs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.config import TrainConfig
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import FOLDER
from gala_mpi.envs.solvers import solver_env
from gala_mpi.envs.solvers.solver_log import log_of
from gala_mpi.envs.solvers.solver_protocol import SOLVER
from gala_mpi.envs.tasks import is_mpi_solver
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.storage.run_folder import RunInfo, complete_config

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def _evaluators(config: TrainConfig, ranks: int) -> int:
    """How many of the first ranks evaluate."""
    return 0 if config.run.eval_every is None else ranks if config.exchange.exchange == "none" else 1


def reserve_for_evaluation(config: TrainConfig, ranks: int) -> None:
    """Set instances of an MPI solver aside: one of training would lose its episode. Local. Raises ConfigError."""
    if is_mpi_solver(config.environment) and solver_env.launched and (evaluators := _evaluators(config, ranks)):
        solver_env.launched.reserve(config.environment.simulators, evaluators)


def with_metrics(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> TrainConfig:
    """With the metrics that rank 0's solver declares in --log-info, and stored so for `watch`. Collective."""
    before = config.environment.log_info
    if not (added := [key for key in comm.bcast(simulators.chain.metrics) if key not in before]):
        return config
    config = replace(config, environment=replace(config.environment, log_info=(*before, *added)))
    on_all_ranks(comm, lambda: complete_config(config, info) if comm.rank == 0 else None)
    return config


def solver_lines(config: TrainConfig, ranks: int, run: Path) -> list[str]:
    """Where a solver's output is, and how the ranks of an MPI solver are divided. Local."""
    if config.environment.env != SOLVER:
        return []
    layout = ""
    if is_mpi_solver(config.environment) and solver_env.launched:
        reserved = f" and {evaluators} for evaluation" if (evaluators := _evaluators(config, ranks)) else ""
        each = f"of {solver_env.launched.ranks_of_each()} rank(s) each"
        layout = f"{ranks * config.environment.simulators} instance(s) for training{reserved}, {each}; "
    return [f"solver: {layout}output in {log_of(run / FOLDER / '*')}"]
