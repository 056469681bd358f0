"""What several test modules share with test_solver_command.py."""

import contextlib

from gala_mpi.envs.instance import SimulatorPlacement
from gala_mpi.envs.making import make_simulators
from gala_mpi.settings import EnvironmentConfig


def started(command, root, first=0, **settings):
    config = EnvironmentConfig(env_command=command, **{"simulators": 2, "simulator_timeout_s": 60} | settings)
    return contextlib.closing(make_simulators(config, 2, site=SimulatorPlacement(first=first, seed=40, root=root)))
