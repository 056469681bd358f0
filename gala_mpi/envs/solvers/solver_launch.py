"""A job of two programs: `mpirun -n 4 gala-mpi ... : -n 16 ./solver`, or `srun --multi-prog`.

MPI_COMM_WORLD then holds both. So the first collective call of a job is a roll call, in which each rank gives its role
and its protocol version. Its form must never change. It is nonblocking: so it has a deadline, and cannot be matched by
a blocking collective call of a solver that does not take part (MPI-4.1, section 6.12).
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
from collections.abc import Iterator
from typing import NoReturn, cast

from mpi4py import MPI

from gala_mpi import output
from gala_mpi.envs.solvers.solver_pool import RankPool, describe_uneven_shares
from gala_mpi.envs.solvers.solver_protocol import MAGIC, REQUEST_VERSION, VERSION, other_version
from gala_mpi.exit_codes import EXIT_CONFIG, EXIT_ERROR, EXIT_OK
from gala_mpi.mpi.collective import leave
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.units import spans
from gala_mpi.user_code import log_error

ROLL_CALL = struct.Struct("=4sHH")
LEARNER = 1
SOLVER_RANK = 2
START_VARIABLE = "GALA_MPI_START_TIMEOUT_S"
START_WITHIN_S = 600.0
WARN_AFTER_S = 30.0
# In an evaluation some ranks end hours before others, which have deadlines of their own.
OTHERS_END_WITHIN_S = 86_400.0
# A solver that never joins leaves the learners unable to agree on who speaks: all but world rank 0 wait this long.
SPEAK_LATER_S = 5.0
MISSING = "a solver in this job must call gala_connect_mpi on every rank, right after MPI_Init"
log = logging.getLogger(__name__)


class Launch:
    """The job's ranks by role: `comm` has the learners, and `pool` this learner's solver ranks, if there are any.

    Collective over `world`. Aborts the job with exit code 2 if the solver does not join, or does not fit.
    """

    def __init__(self, world: MPI.Intracomm) -> None:
        self.comm = world
        self.pool: RankPool | None = None
        solvers = _solver_ranks(world, float(os.environ.get(START_VARIABLE) or START_WITHIN_S))
        if not solvers:
            return
        # Not at the top: it imports Gymnasium.
        from gala_mpi.envs.solvers import solver_env

        both = world.Dup()
        self.comm = cast("MPI.Intracomm", both.Split(LEARNER, world.rank))
        self.pool = solver_env.launched = RankPool(both, solvers, self.comm.rank, self.comm.size)

    def end(self, code: int) -> None:
        """Close the solver. If a rank of it does not close, abort the job with `code`. Collective over `comm`."""
        if self.pool is None:
            return
        from gala_mpi.envs.solvers import solver_env

        solver_env.launched = None
        if stuck := self.pool.close():
            log.warning("the solver has not called gala_close on world %s: aborting the job", spans(stuck))
        # Nobody may finalize before all have closed: Open MPI's launcher can crash on an abort during MPI_Finalize.
        everywhere = bytearray(self.comm.size)
        agreement = self.comm.Iallgather(bytes([bool(stuck)]), everywhere)
        if not wait_until(agreement.Test, OTHERS_END_WITHIN_S) or any(everywhere):
            leave(code, speaks=self.comm.rank == 0)
        self.pool.release()


def _solver_ranks(world: MPI.Intracomm, timeout_s: float) -> list[int]:
    """Find the ranks of `world` that belong to a solver, by the roll call. Collective."""
    answers = bytearray(ROLL_CALL.size * world.size)
    own = ROLL_CALL.pack(MAGIC, REQUEST_VERSION, LEARNER)
    call = world.Iallgather([own, MPI.BYTE], [answers, MPI.BYTE])
    if timeout_s > WARN_AFTER_S and not wait_until(call.Test, WARN_AFTER_S) and world.rank == 0:
        log.warning("some ranks have not joined after %g s; %s", WARN_AFTER_S, MISSING)
    left_s = timeout_s - WARN_AFTER_S if timeout_s > WARN_AFTER_S else timeout_s
    if not wait_until(call.Test, left_s + SPEAK_LATER_S * bool(world.rank)):
        _refuse(f"some ranks have not joined within {timeout_s:g} s ({START_VARIABLE}); {MISSING}", speaks=True)
    roles = list(ROLL_CALL.iter_unpack(answers))
    solvers = [rank for rank, role in enumerate(roles) if role != roles[world.rank]]
    speaks = roles.index(roles[world.rank]) == world.rank
    learners = world.size - len(solvers)
    for rank in solvers:
        magic, version, role = roles[rank]
        if (magic, role) != (MAGIC, SOLVER_RANK):
            _refuse(f"world rank {rank} is neither this gala-mpi nor a solver; {MISSING}", speaks=speaks)
        if version != VERSION:
            _refuse(f"the solver on world rank {rank} {other_version(version)}", speaks=speaks)
    # With --eval-every there is one instance more, which only the settings tell.
    with_one_more = any(len(solvers) % count == 0 for count in range(learners + 1, len(solvers) + 1, learners))
    if len(solvers) % learners and not with_one_more:
        _refuse(describe_uneven_shares(learners, len(solvers)), speaks=speaks)
    return solvers


def _refuse(reason: str, *, speaks: bool) -> NoReturn:
    if speaks:
        output.complain(f"gala-mpi: error: {reason}")
    leave(EXIT_CONFIG, speaks=speaks)


@contextlib.contextmanager
def beside_solvers() -> Iterator[MPI.Intracomm]:
    """Join an MPI solver that was launched beside this script; within the block it is the environment "solver".

    Collective over MPI_COMM_WORLD: enter it once, before any other collective call. The solver is closed at the end.
    If it does not join within GALA_MPI_START_TIMEOUT_S, or does not fit, the job is aborted with exit code 2. An
    exception in the block is printed, and aborts the job with exit code 1.

    Yields:
        The communicator of the script's own ranks, for `train(comm=...)`.
    """
    launch = Launch(MPI.COMM_WORLD)
    try:
        yield launch.comm
    except SystemExit as ending:
        launch.end(ending.code if isinstance(ending.code, int) else int(ending.code is not None))
        raise
    except BaseException as error:
        if launch.pool is None:
            raise
        # The solver, and perhaps other learners, would wait for this rank.
        log_error(error, launch.comm.rank, launch.comm.size)
        leave(EXIT_ERROR, speaks=True)
    launch.end(EXIT_OK)
