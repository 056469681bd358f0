"""The parts of an evaluation's ranks, run one after the other in this process."""

from contextlib import closing

from gala_mpi.envs.instance import seed_globals
from gala_mpi.evaluation.evaluator import Monitor
from gala_mpi.evaluation.runner import JobRunner


def run_by_ranks(job, size):
    parts = []
    for rank in range(size):
        # Each rank is a new process, whatever was seeded here before.
        seed_globals(0)
        with closing(JobRunner(job, Monitor(), rank=rank, ranks=size)) as runner:
            parts.append(runner.run_plain())
    return parts
