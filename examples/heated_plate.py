"""An environment that is an MPI program: a plate whose rows are spread over ranks, and a heater that an agent switches.

    PYTHONPATH=examples mpirun -n 4 gala-mpi train --preset cartpole --env heated_plate:HeatedPlate-v0 \\
        --ranks-per-simulator 2 --simulators 4 --gamma 0.9 --total-steps 30_000

makes 2 actor-learners, each with 4 plates on 2 ranks. Heat spreads over the plate (the heat equation, in explicit
steps), and is lost to the air. The heater warms one edge. The agent is to keep a point some way from there at a
temperature of 1: the mean return rises from -34, as of chance, to -8. All ranks of a plate run this code at once: what
`reset` and `step` are given is the same on each, and what they return counts on the first.

Any such environment must follow these rules. The constructor takes the group's communicator as `comm`. Give it a
default such as `MPI.COMM_SELF`, because `eval` runs it on one rank. `__init__`, `reset`, `step` and `close` are
collective, and communicate only on `comm`. All ranks return values of the same form, but only those of rank 0 are used.
Draw unseeded random numbers there, and broadcast them.
"""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
from mpi4py import MPI

SIDE = 16  # cells
SPREAD, LOSS, POWER = 0.24, 0.04, 1.0  # of a step
POINT = 2  # the row whose middle is to keep its temperature
PROBES = (0, POINT, SIDE // 2)  # the rows in whose middle the agent sees the temperature


class HeatedPlate(gymnasium.Env):
    """See above. Observations are temperatures (3,) as float32; actions are 0, the heater is off, and 1, it is on."""

    observation_space = gymnasium.spaces.Box(0, np.inf, (len(PROBES),), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, comm: MPI.Intracomm = MPI.COMM_SELF) -> None:
        self.comm = comm
        self.rows = np.array_split(np.arange(SIDE), comm.size)[comm.rank]
        # With a row of each neighbour above and below.
        self.heat = np.zeros((len(self.rows) + 2, SIDE))
        self.above = comm.rank - 1 if comm.rank > 0 else MPI.PROC_NULL
        self.below = comm.rank + 1 if comm.rank + 1 < comm.size else MPI.PROC_NULL

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[np.ndarray, dict]:
        """Begin with a plate of one temperature."""
        super().reset(seed=seed)
        # One rank draws: without a seed the others have random numbers of their own.
        self.heat[:] = self.comm.bcast(self.np_random.uniform(0, 2))
        return self.look(), {}

    def step(self, action: int) -> tuple[np.ndarray, float, bool, bool, dict]:
        """One explicit step of the heat equation."""
        heat, comm = self.heat, self.comm
        heat[0], heat[-1] = heat[1], heat[-2]  # no heat leaves by an edge
        comm.Sendrecv(heat[1], self.above, recvbuf=heat[-1], source=self.below)
        comm.Sendrecv(heat[-2], self.below, recvbuf=heat[0], source=self.above)
        wide = np.pad(heat[1:-1], ((0, 0), (1, 1)), "edge")
        around = heat[:-2] + heat[2:] + wide[:, :-2] + wide[:, 2:]
        heat[1:-1] += SPREAD * (around - 4 * heat[1:-1]) - LOSS * heat[1:-1]
        if action == 1 and self.rows[0] == 0:
            heat[1] += POWER
        seen = self.look()
        return seen, -abs(float(seen[1]) - 1), False, False, {}

    def look(self) -> np.ndarray:
        """The temperatures at the probes, on the first rank: others return what nobody reads. Collective."""
        seen = np.zeros(len(PROBES))
        mine = [self.heat[row - self.rows[0] + 1, SIDE // 2] if row in self.rows else 0.0 for row in PROBES]
        self.comm.Reduce(np.array(mine), seen)
        return seen.astype(np.float32)


gymnasium.register("HeatedPlate-v0", HeatedPlate, max_episode_steps=50)
