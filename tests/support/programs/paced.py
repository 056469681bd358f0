"""gala-mpi train at a set pace: mpirun -n 3 python tests/support/programs/paced.py 0.02 --preset cartpole

The first argument is the pause after each update, in seconds, so that runs last as long on any machine. With
NAN_AT=RANK:UPDATE in the environment the parameters of that rank (or of all) turn NaN at that update, by its
learner's hand. With TELL_SHARES each rank says at the end for what shares of all ranks it has learned.
With TIME_IS_UP=FILE the run reaches its time limit as soon as that file is there.
With AT_LEAST=N,N,... each rank is to get so many updates of a shared budget, whatever its share of the cores: those
that have theirs go slowly until all have. They do not wait, since the others may need their messages.
"""

from __future__ import annotations

import math
import os
import sys
import time
from functools import partial
from pathlib import Path

from mpi4py import MPI

from gala_mpi import Callback
from gala_mpi.cli import main as cli
from gala_mpi.cli import train as command
from gala_mpi.learning.a2c import A2C

pause_s, args = float(sys.argv[1]), sys.argv[2:]
update = A2C.learn
rank, _, when = os.environ.get("NAN_AT", "-1:0").partition(":")
calls, shares = [], set()
at_least = [int(count) for count in os.environ.get("AT_LEAST", "").split(",") if count]
# Each rank leaves its mark beside the run's folder.
marks = [Path(f"{args[args.index('--out') + 1]}.{number}") for number in range(len(at_least))]
AHEAD_PAUSE_S = 0.25


class Paced(Callback):
    def on_update(self, state):
        time.sleep(pause_s)
        if marks and marks[state.rank].exists() and not all(map(Path.exists, marks)):
            time.sleep(AHEAD_PAUSE_S)
        if "TIME_IS_UP" in os.environ and Path(os.environ["TIME_IS_UP"]).exists():
            object.__setattr__(state.config.run, "time_limit_s", 1e-3)

    def close(self):
        if "TELL_SHARES" in os.environ:
            sys.stderr.write(f"[{MPI.COMM_WORLD.rank}] shares {sorted(shares)}\n")


def breaking(self, *args, **kwargs):
    losses = update(self, *args, **kwargs)
    calls.append(1)
    if marks and len(calls) == at_least[MPI.COMM_WORLD.rank]:
        marks[MPI.COMM_WORLD.rank].touch()
    shares.add(round(self.context.peers.share(), 2))
    if rank in ("all", str(MPI.COMM_WORLD.rank)) and len(calls) == int(when):
        self.flat.data[3] = math.nan
    return losses


A2C.learn = breaking
command.run = partial(command.run, callbacks=[Paced()])
sys.exit(cli.run_command(args))
