"""A worker: a program that steps a part of a rank's simulators. `workers` starts it, and is its only caller.

It is a new program, not a fork: MPI forbids forking after its start. It knows nothing of MPI. The kernel ends it with
its rank, however that ends.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import mmap
import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from gala_mpi.learning.envs.seeding import seed_globals
from gala_mpi.learning.envs.spaces import Array, Observations, Space
from gala_mpi.learning.envs.vector_env import SerialVectorEnv
from gala_mpi.learning.envs.wrapper_chain import Chain
from gala_mpi.user_code import EndedProgramError, SimulatorError, summary

# Launchers and terminals send these to all processes: the rank alone ends a run in order, and its workers with it.
HEARD = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
DIE_WITH_PARENT = 1

Maker = Callable[[range], SerialVectorEnv]


def row_of(observations: Observations) -> np.dtype[Any]:
    """What a simulator gives in one step; `final` is the last observation of an episode that has ended."""
    shown = (observations.dtype, observations.shape)
    names = [("shown", *shown), ("final", *shown), ("reward", "f8"), ("terminated", "?"), ("truncated", "?")]
    return np.dtype(names, align=True)


def serve() -> None:
    """Answer requests until the rank closes the pipe: `(method, *arguments)` of Requests, pickled."""
    pipe_fd, memory_fd, parent = map(int, sys.argv[1:4])
    ctypes.CDLL(None).prctl(DIE_WITH_PARENT, signal.SIGKILL)
    if os.getppid() != parent:
        return
    faulthandler.register(signal.SIGRTMAX)
    for number in HEARD:
        # Not ignored: programs that a simulator starts would ignore them too.
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)
    pipe, requests = Connection(pipe_fd), Requests(memory_fd)
    with contextlib.suppress(EOFError, BrokenPipeError, ConnectionResetError):
        while True:
            method, *arguments = pickle.loads(pipe.recv_bytes())
            pipe.send_bytes(pickle.dumps(_answer(getattr(requests, method), arguments)))
    requests.close()


def _answer(method: Callable[..., Any], arguments: list[Any]) -> tuple[Any, Any]:
    """What a method gives, and None; or None, and what it raises: the kind of error, its text and its traceback."""
    try:
        return method(*arguments), None
    except Exception as error:
        # The note says which simulator.
        text = str(error) if isinstance(error, SimulatorError) else " ".join([summary(error), *_notes(error)])
        kind = EndedProgramError if isinstance(error, EndedProgramError) else SimulatorError
        return None, (kind, text, "".join(traceback.format_exception(error.__cause__ or error)))


def _notes(error: Exception) -> list[str]:
    return getattr(error, "__notes__", [])


class Requests:
    """What a rank may ask of its worker. What simulators give goes into their rows of the memory that both share."""

    def __init__(self, memory_fd: int) -> None:
        self._memory_fd = memory_fd
        self._env: SerialVectorEnv | None = None

    def make(self, make: Maker, numbers: range) -> tuple[Space, Space, Chain]:
        """Make the simulators of these numbers; their spaces, to see and to act, and their wrappers."""
        self._env, self._numbers = make(numbers), numbers
        return self._env.single_observation_space, self._env.single_action_space, self._env.chain

    def arrange(self, space: Space) -> None:
        """Make rows in the key order of `space`."""
        assert self._env is not None
        self._env.arrange(space)

    def picture(self) -> tuple[Array, float | None]:
        """What the first simulator renders, and its frames per second."""
        assert self._env is not None
        return self._env.picture()

    def reset(self, seeds: list[int | None] | None, options: dict[str, Any] | None) -> None:
        """Begin an episode in each."""
        assert self._env is not None
        # The rank has made room for the rows by now.
        row = row_of(self._env.observations)
        rows = np.ndarray(self._numbers.stop, row, mmap.mmap(self._memory_fd, self._numbers.stop * row.itemsize))
        self._rows = rows[self._numbers.start :]
        if seeds and seeds[0] is not None:
            seed_globals(seeds[0])
        self._rows["shown"] = self._env.reset(seed=seeds, options=options)[0]

    def step(self, actions: Array) -> None:
        """Take `actions` (n, ...), and begin a new episode where one ends."""
        assert self._env is not None
        rows = self._rows
        rows["shown"], rows["reward"], rows["terminated"], rows["truncated"], info = self._env.step(actions)
        for index, final in enumerate(info.get("final_obs", ())):
            if final is not None:
                rows["final"][index] = final

    def close(self) -> None:
        """Close the simulators, if they were made."""
        if self._env is not None:
            self._env.close()
