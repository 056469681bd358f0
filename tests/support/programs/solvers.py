"""An environment that is an MPI program, and does something in the wrong place: --env solvers:Solver-v0.

TASK says where and what: `step:fail`. The second rank of the second group does it, while the first waits for it.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete
from mpi4py import MPI

WHERE, _, WHAT = os.environ.get("TASK", "").partition(":")
DOES = {
    "fail": lambda: {}["the level"],
    "exit": lambda: sys.exit(0),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
}


class Solver(gymnasium.Env):
    """Ten steps of reward 1, in which all ranks must be given the same."""

    observation_space, action_space = Box(-1.0, 1e6, (2,)), Discrete(2)

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm, self._steps, self._steps_of_all = comm, 0, 0
        self._together("constructor", comm.size)

    def _together(self, where: str, *given: object) -> None:
        if where == WHERE and MPI.COMM_WORLD.rank == 3 and (where != "step" or self._steps_of_all == 100):
            DOES[WHAT]()
        found = self._comm.allgather(given)
        assert found == [given] * self._comm.size, found
        assert self._comm.rank == 0 or "CLOSED" not in os.environ or "torch" not in sys.modules

    def reset(self, *, seed: int | None = None, options: dict | None = None) -> tuple[np.ndarray, dict]:
        super().reset(seed=seed)
        self._together("reset", seed, options, self.np_random.uniform())
        self._steps = 0
        return np.zeros(2, np.float32), {}

    def step(self, action: int) -> tuple[np.ndarray | None, float, bool, bool, dict]:
        self._steps += 1
        self._steps_of_all += 1
        self._together("step", int(action), self._steps)
        seen = np.array([self._steps, action], np.float32) if self._comm.rank == 0 else None
        return seen, 1.0, self._steps == 10, False, {}

    def close(self) -> None:
        self._together("close")
        if folder := os.environ.get("CLOSED"):
            (Path(folder) / str(MPI.COMM_WORLD.rank)).touch()


gymnasium.register("Solver-v0", Solver)
