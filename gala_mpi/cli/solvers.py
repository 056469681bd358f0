"""What `train` and `eval` do if an MPI solver was launched beside them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.cli.job import refuse
from gala_mpi.errors import ConfigError, UsageError

if TYPE_CHECKING:
    from mpi4py import MPI


def on_learners(
    args: list[str],
    world: MPI.Intracomm,
    at_end: list[Callable[[int], None]],
    run: Callable[[list[str], MPI.Intracomm], int],
) -> int:
    """Run a command on the ranks that belong to no MPI solver, and return its exit code. Collective.

    Args:
        args: The command's arguments.
        world: All ranks of the job.
        at_end: The list of what is called with the exit code. The closing of the solver is added to it.
        run: The command. It takes its arguments and the communicator of the learning ranks.
    """
    # Its import starts MPI, which a dry run does without.
    from gala_mpi.envs.solvers.solver_launch import Launch

    launch = Launch(world)
    if launch.pool is None:
        return run(args, world)
    at_end.append(launch.end)
    output.log_as(launch.comm.rank, launch.comm.size)
    try:
        return run(_for_solver(args), launch.comm)
    except UsageError as error:
        # World rank 0 may belong to the solver.
        return refuse(error) if launch.comm.rank == 0 else error.exit_code


def _for_solver(args: list[str]) -> list[str]:
    """Name the solver as the environment. Raises ConfigError if `args` name another."""
    from gala_mpi.cli.arguments import peek_flags
    from gala_mpi.envs.solvers.solver_protocol import SOLVER
    from gala_mpi.settings import EnvironmentConfig

    given = peek_flags(EnvironmentConfig, args)
    if "env_command" in given or given.get("env", SOLVER) != SOLVER:
        reason = "the MPI solver in this job is the environment; leave out either this option or the solver's ranks"
        raise ConfigError.because("env_command" if "env_command" in given else "env", reason)
    return ["--env", SOLVER, *args]
