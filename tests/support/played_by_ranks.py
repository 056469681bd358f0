"""The shares of an evaluation's ranks, played one after the other in this process."""

from contextlib import closing

from gala_mpi.envs.seeding import seed_globals
from gala_mpi.evaluation.evaluator import Monitor
from gala_mpi.evaluation.players import make_players, open_evaluator


def played_by_ranks(job, size):
    parts = []
    for rank in range(size):
        # Each rank is a new process, whatever was seeded here before.
        seed_globals(0)
        evaluator, case = open_evaluator(job, Monitor(), rank=rank, ranks=size)
        with closing(evaluator):
            controllers = make_players(job, evaluator.simulators.current, print)
            parts += evaluator.evaluate(controllers, [case], rank=rank, ranks=size).values()
            if rank == 0:
                evaluator.check_replay()
    return parts
