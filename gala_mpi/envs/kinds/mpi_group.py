"""Environments in Python that are MPI programs: a group of --ranks-per-simulator ranks runs each simulator.

`train.solver_ranks` forms the groups, and has all ranks of one repeat the calls of its first.
"""

from __future__ import annotations

from functools import partial

from gala_mpi.envs.kinds.gymnasium import Gymnasium
from gala_mpi.envs.kinds.kind import Group, Vector
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig


class MpiGroup(Gymnasium):
    """An environment that is given the communicator of its ranks."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Whether a simulator has several ranks."""
        return config.ranks_per_simulator > 1

    def check_ranks(self) -> None:
        """Any number serves, but only in the ranks' own processes."""
        if self.config.workers:
            allowed = "0 with --ranks-per-simulator: worker processes cannot use MPI"
            raise ConfigError("workers", self.config.workers, allowed)

    def vector(self, group: Group) -> Vector:
        """Simulators that are never rebuilt: after an exception on one rank the others may wait within MPI for ever."""
        if group.rendered:
            return self.serial_vector(group)
        make = partial(group.make_on_all_ranks, self.config) if group.make_on_all_ranks else partial(self.make_one)
        makers = [make] * len(group.numbers)
        vector = SerialVectorEnv(makers, group.numbers.start, site=group.site, keys=self.config.log_info)
        vector.reports_failed_resets = self.config.simulators == 1
        return vector

    @property
    def calls_mpi(self) -> bool:
        """Its ranks talk through the communicator."""
        return True

    @property
    def restart_advice(self) -> str:
        """See `vector`."""
        return "with --ranks-per-simulator, --max-env-restarts covers only values that are not finite"
