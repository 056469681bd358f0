"""A solver that cannot be changed, and that is driven through files. In a copy of this folder:

    gala-mpi check --env driver:Tank --max-episode-steps 20
    mpirun -n 2 gala-mpi train --env driver:Tank --max-episode-steps 20 --algorithm auto --total-steps 300 --out runs/a
    gala-mpi eval runs/a --env driver:Tank --baseline zero --stress --episodes 4
    gala-mpi export runs/a --env driver:Tank --out controller.c

Each step writes the program's input, runs it from its restart file, and reads its output. Every simulator does so in
a folder of its own, where `solver.log` has what the program printed in its last run. `tank.sh` stands in for your
program. Training survives its rare failures.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.spaces import Box

import gala_mpi
from gala_mpi import Signal, Signals

Array = npt.NDArray[Any]

COMMAND = ["sh", str(Path(__file__).resolve().with_name("tank.sh"))]
TIMEOUT_S = 300
SET_POINT_M = 1.0


class Tank(gymnasium.Env[Array, Array]):
    """A pump is to hold the level of a leaking tank. The observation is that level, in metres."""

    observation_space = Box(0.0, np.inf, (1,), np.float64)
    action_space = Box(0.0, 1.0, (1,), np.float64)
    signals = Signals((Signal("level", "m"),), (Signal("pump"),), period_s=1.0)

    def __init__(self) -> None:
        self.folder = gala_mpi.current_instance().folder

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, dict[str, Any]]:
        """Replace the restart file, so that nothing of the last episode remains."""
        super().reset(seed=seed)
        level = self.np_random.uniform(0.5, 1.5, 1)
        np.savetxt(self.folder / "restart.txt", level)
        return level, {}

    def step(self, action: Array) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        """Run the program for one period."""
        np.savetxt(self.folder / "input.txt", action)
        # A program that writes nothing must not pass its last output off as new.
        output = self.folder / "output.txt"
        output.unlink(missing_ok=True)
        with (self.folder / "solver.log").open("wb") as log:
            subprocess.run(COMMAND, cwd=self.folder, stdout=log, stderr=log, check=True, timeout=TIMEOUT_S)
        level = np.loadtxt(output, ndmin=1)
        return level, -abs(float(level[0]) - SET_POINT_M), False, False, {}
