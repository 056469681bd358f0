"""A plant whose episodes all begin alike, and which writes down each of its instances, resets and steps."""

import os
import signal

import gymnasium
import numpy as np

import gala_mpi

LENGTH = 5


class Plant(gymnasium.Env):
    """Each reward has the `bonus`. Instance `stalls` stops its whole process in its 40th step."""

    observation_space = gymnasium.spaces.Box(-9, 9, (2,), np.float32)
    action_space = gymnasium.spaces.Box(-1, 1, (1,), np.float32)

    def __init__(self, bonus=0.0, stalls=None):
        instance = gala_mpi.current_instance()
        self.bonus = bonus
        self.steps = 0
        self.stalls = stalls == instance.index
        self.ledger = instance.folder / "ledger"
        self.note("m")

    def note(self, letter):
        with self.ledger.open("a") as file:
            file.write(letter)

    def shown(self):
        return np.array([self.level, self.age / LENGTH], np.float32)

    def reset(self, *, seed=None, options=None):
        self.note("r")
        self.level = 1.0
        self.age = 0
        return self.shown(), {}

    def step(self, action):
        self.note("s")
        self.steps += 1
        if self.stalls and self.steps == 40:
            self.ledger.with_name("pid").write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGSTOP)
        self.level += 0.5 * float(action[0])
        self.age += 1
        return self.shown(), self.bonus - self.level**2, False, self.age == LENGTH, {"bonus": self.bonus}


def damper(observation):
    return -0.3 * observation[:1]
