"""Environments in Python that are MPI programs: a group of --ranks-per-simulator ranks runs each simulator.

`train.solver_ranks` forms the groups, and has all ranks of one repeat the calls of its first.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from gala_mpi.envs.kinds.gymnasium import Gymnasium
from gala_mpi.envs.kinds.kind import Group, Traits, make_serial_vector, make_wrapped
from gala_mpi.envs.rows import RowVectorEnv
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig


class MpiGroup(Gymnasium):
    """An environment in Python that is an MPI program, and is given the communicator of its --ranks-per-simulator
    ranks.

    Training forms the groups of ranks, and has all ranks of one repeat the calls of its first.
    """

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Tell whether a simulator has several ranks."""
        return config.ranks_per_simulator > 1

    @property
    def traits(self) -> Traits:
        """No simulator is rebuilt: after an exception on one rank, the others may wait within MPI for ever."""
        advice = "with --ranks-per-simulator, --max-env-restarts covers only values that are not finite"
        return replace(super().traits, calls_mpi=True, restart_advice=advice)

    def check(self, *, dry: bool = False) -> None:
        """Also refuse workers."""
        if self.config.workers:
            allowed = "0 with --ranks-per-simulator: worker processes cannot use MPI"
            raise ConfigError("workers", self.config.workers, allowed)
        super().check(dry=dry)

    def make_vector(self, group: Group) -> RowVectorEnv:
        """Make the simulators together with their other ranks."""
        if group.rendered:
            return make_serial_vector(self, group)
        shared = group.make_on_all_ranks
        make = partial(shared, self.config) if shared else partial(make_wrapped, self)
        makers = [make] * len(group.numbers)
        vector = SerialVectorEnv(makers, group.numbers.start, site=group.site, keys=self.config.log_info)
        vector.reports_failed_resets = self.config.simulators == 1
        return vector
