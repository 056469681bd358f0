"""An environment that starts programs in all the ways that hide them from their parent's death."""

import os
import subprocess
import sys
import time

import gymnasium
import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.instance import current_instance

# Each appends its id to the file `pids` of its working folder.
ENGINE = "echo $$ >> pids; exec sleep 600"
DEAF_ENGINE = f"trap '' TERM; {ENGINE}"


class Spawning(gymnasium.Env):
    """Its reset returns once all its programs run. `pids` lists them, and `host` has the id of its own process."""

    observation_space = action_space = Box(-1, 1, (1,))

    def __init__(self, mpirun=None, bare=False, eager=False):
        self.folder = current_instance().folder
        self.mpirun = mpirun
        self.bare = bare
        self.started = eager
        if eager:
            self.start()

    def start(self):
        (self.folder / "host").write_text(str(os.getpid()))
        (self.folder / "pids").touch()
        starts = [
            (["sh", "-c", ENGINE], {}),
            (["sh", "-c", DEAF_ENGINE], {"start_new_session": True}),
            (["sh", "-c", f"setsid sh -c '{ENGINE}' &"], {}),
        ]
        if self.bare:
            starts = [(["sh", "-c", ENGINE], {"env": {"PATH": os.defpath}, "start_new_session": True})]
        if self.mpirun:
            starts.append(([self.mpirun, "-n", "1", "sh", "-c", ENGINE], {}))
        self.programs = [
            subprocess.Popen(words, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=sys.stderr, **options)
            for words, options in starts
        ]
        deadline_s = time.monotonic() + 120
        while len((self.folder / "pids").read_text().split()) < len(starts):
            assert time.monotonic() < deadline_s
            time.sleep(0.01)

    def reset(self, *, seed=None, options=None):
        if not self.started:
            self.started = True
            self.start()
        return np.zeros(1, np.float32), {}

    def step(self, action):
        return np.zeros(1, np.float32), 0.0, False, False, {}
