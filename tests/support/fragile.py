"""Environments that fail, say who they are, or have agents that come and go."""

import os
import signal
import subprocess
import sys
import time

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete
from pettingzoo import ParallelEnv

from gala_mpi.envs.instance import current_instance


class Fragile(gymnasium.Env):
    """Shows (index, restarts, step), and earns 1 in each of 4 steps. Instance 1 has one of `faults` in each life."""

    observation_space, action_space = Box(-np.inf, np.inf, (3,)), Discrete(2)

    def __init__(self, faults=(), pause_s=0, start_s=0, **given):
        time.sleep(start_s)
        self.me, self.given, self.pause_s, self.steps = current_instance(), given, pause_s, 0
        self.fault = dict(enumerate(faults)).get(self.me.restarts) if self.me.index == 1 else None
        if self.fault == "make":
            raise OSError("no licence")
        if self.fault in ("die", "hang"):
            self.engine = subprocess.Popen(["sleep", "600"])
            (self.me.folder / self.fault).write_text(str(self.engine.pid))

    def look(self):
        return np.array([self.me.index, self.me.restarts, self.steps], np.float32)

    def reset(self, *, seed=None, options=None):
        fault = self.fault if self.steps or self.fault == "first" else None
        if fault in ("reset", "first"):
            raise OSError("no mesh")
        self.steps = 0
        return self.look() * (np.nan if fault == "nan-reset" else 1), {}

    def step(self, action):
        self.steps += 1
        fault = self.fault if self.steps == {"final": 4, "at-once": 1}.get(self.fault, 3) else None
        time.sleep(600 if fault == "hang" else self.pause_s)
        if fault in ("raise", "at-once"):
            raise FloatingPointError("diverged")
        if fault == "interrupt":
            raise KeyboardInterrupt
        if fault == "exit":
            sys.exit(0)
        if fault == "orphan":
            subprocess.run("sleep 600 & echo $! > orphan", shell=True, cwd=self.me.folder, check=True)
        if fault in ("die", "orphan"):
            os.kill(os.getpid(), signal.SIGKILL)
        info = {"flow": {"drag": np.float32(self.steps)}, "is_success": self.me.index == 1, "text": "a"}
        info |= {"early": 7} if self.steps == 1 else {}
        shown = self.look() * (np.nan if fault in ("nan", "final") else 1)
        return shown, np.inf if fault == "reward" else 1.0, False, self.steps == 4, info

    def close(self):
        if self.fault == "raise":
            raise OSError("already gone")


class Shifts(ParallelEnv):
    """Agent n shows (n, step) and earns n. Agent 1 stays for all 4 steps, 2 works in the first and the last, 3 from the
    second to its truncation after the third, and 4 never comes."""

    ROSTER = ((1, 2), (1, 3), (1, 3), (2, 1), ())

    def __init__(self, fails=False, unequal=False, stranger=False, comm=None):
        self.possible_agents, self.unequal = [1, 2] if stranger else [1, 2, 3, 4], unequal
        self.fails = fails and not current_instance().restarts

    def observation_space(self, agent):
        return Box(0, 9, (2,))

    def action_space(self, agent):
        return Discrete(5 + agent * self.unequal)

    def look(self, agents):
        infos = {n: {"number": n, "action_mask": np.arange(5) == n} for n in agents}
        return {n: np.array([n, self.steps], np.float32) for n in agents}, infos

    def reset(self, seed=None, options=None):
        self.steps, self.agents = 0, list(self.ROSTER[0])
        return self.look(self.agents)

    def step(self, actions):
        assert actions == {n: n for n in self.agents}
        self.steps += 1
        if self.fails and self.steps == 3:
            raise FloatingPointError("diverged")
        self.agents = list(self.ROSTER[self.steps])
        seen, infos = self.look({*actions, *self.agents})
        left = set(actions) - set(self.agents)
        return seen, {n: n for n in actions}, {n: n != 3 for n in left}, {n: n == 3 for n in left}, infos
