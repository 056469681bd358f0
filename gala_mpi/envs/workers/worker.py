"""A worker: a program that steps a part of a rank's simulators. `workers` starts it, and is its only caller.

It is a new program, not a fork: MPI forbids forking after its start. It knows nothing of MPI. The kernel ends it with
its rank, however that ends.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import logging
import mmap
import os
import pickle
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import numpy as np

from gala_mpi import output, user_code, warning_log
from gala_mpi.envs import trial_progress
from gala_mpi.envs.rows import Info, SharedStateError, Stepped
from gala_mpi.envs.seeding import seed_globals
from gala_mpi.envs.spaces import Array, Observations, Space
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.envs.workers.child_process import follow_parent
from gala_mpi.envs.wrapper_chain import Chain
from gala_mpi.user_code import EndedProgramError, SimulatorError, one_line

Maker = Callable[[range, Sequence[int]], SerialVectorEnv]
Made = tuple[Space, Space, int, Chain]
Packed = tuple[type[SimulatorError], str, str]


class Progress(ctypes.Structure):
    """The calls that a worker has made of its simulators, in memory that its rank reads: each has its own deadline."""

    _fields_ = (("calls", ctypes.c_uint64), ("trial", trial_progress.TrialProgress))

    @classmethod
    def of(cls, fd: int) -> Progress:
        """The counter in this file."""
        os.ftruncate(fd, ctypes.sizeof(cls))
        return cls.from_buffer(mmap.mmap(fd, ctypes.sizeof(cls)))


class BeforeReset(NamedTuple):
    """Sent ahead of a step's answer, as the worker may die in a reset: the rows are written up to `simulator`."""

    simulator: int
    info: Info


class Logged(NamedTuple):
    """A log record of the worker, which the rank logs in its place. `event` is that of `output.event`, if any."""

    logger: str
    level: int
    text: str
    event: str | None

    def relay(self) -> None:
        """Log it in the rank."""
        warning_log.relay(self.logger, self.level, self.text, output.event(self.event) if self.event else None)


class Channel(logging.Handler):
    """Sends the worker's answers and log records to the rank. Any thread may log, so one lock guards both."""

    def __init__(self, pipe: Connection) -> None:
        super().__init__(logging.WARNING)
        self._pipe = pipe
        self._pid = os.getpid()
        self._sending = threading.RLock()

    def send(self, answer: object, error: Packed | None = None) -> None:
        """Send a message. Raises ConnectionError if the rank has closed the pipe."""
        message = pickle.dumps((answer, error))
        with self._sending:
            self._pipe.send_bytes(message)

    def emit(self, record: logging.LogRecord) -> None:
        """Send a record, or print it once the rank listens no more, or in a child of fork."""
        try:
            text = self.format(record).rstrip()
        except Exception:
            self.handleError(record)
            return
        if os.getpid() == self._pid:
            with contextlib.suppress(OSError):
                self.send(Logged(record.name, record.levelno, text, getattr(record, "event", None)))
                return
        output.complain(f"{record.levelname}: {text}")


def row_of(observations: Observations) -> np.dtype[Any]:
    """What a simulator gives in one step; `final` is the last observation of an episode that has ended."""
    shown = (observations.dtype, observations.shape)
    names = [("shown", *shown), ("final", *shown), ("reward", "f8"), ("terminated", "?"), ("truncated", "?")]
    return np.dtype(names, align=True)


def serve() -> None:
    """Answer requests until the rank closes the pipe: `(method, *arguments)` of Requests, pickled."""
    pipe_fd, memory_fd, progress_fd, parent = map(int, sys.argv[1:5])
    if not follow_parent(parent):
        return
    # A crash in native code, and a hang, then show which call it was.
    faulthandler.enable()
    faulthandler.register(signal.SIGRTMAX)
    pipe = Connection(pipe_fd)
    channel = Channel(pipe)
    # Not on the root logger, where a handler would make the user's `logging.basicConfig` do nothing.
    for name in ("gala_mpi", "py.warnings"):
        logging.getLogger(name).addHandler(channel)
        logging.getLogger(name).propagate = False
    logging.lastResort = channel
    logging.captureWarnings(True)
    requests = Requests(memory_fd, channel)
    user_code.PROGRESS = Progress.of(progress_fd)
    trial_progress.CURRENT = user_code.PROGRESS.trial
    with contextlib.suppress(EOFError, BrokenPipeError, ConnectionResetError):
        while True:
            method, *arguments = pickle.loads(pipe.recv_bytes())
            if method == "rest":
                requests.rest(*arguments)
                continue
            channel.send(*_answer(getattr(requests, method), arguments))
    requests.close()


def _answer(method: Callable[..., Any], arguments: list[Any]) -> tuple[Any, Any]:
    """What a method gives, and None; or None, and what it raises: the kind of error, its text and its traceback."""
    try:
        return method(*arguments), None
    except Exception as error:
        return None, _packed(error)


def _packed(error: Exception) -> Packed:
    kind = type(error) if isinstance(error, EndedProgramError | SharedStateError) else SimulatorError
    # As in the rank, an error of ours that has no cause is told by its text alone.
    shown = error.__cause__ or (None if isinstance(error, SimulatorError) else error)
    return kind, one_line(error), "".join(traceback.format_exception(shown)) if shown else ""


class Requests:
    """What a rank may ask of its worker. What simulators give goes into their rows of the memory that both share."""

    def __init__(self, memory_fd: int, channel: Channel) -> None:
        self._memory_fd = memory_fd
        self._channel = channel
        # In the step under way, the rows before this one are written.
        self._first_unwritten = 0
        self._env: SerialVectorEnv | None = None

    def make(self, make: Maker, numbers: range, restarts: Sequence[int]) -> Made:
        """Make the simulators of these numbers; their spaces, to see and to act, their agents and their wrappers."""
        env = self._env = make(numbers, restarts)
        self._numbers = numbers
        env.before_reset = self._send_ahead
        return env.single_observation_space, env.single_action_space, env.agents, env.chain

    def arrange(self, space: Space) -> None:
        """Make rows in the key order of `space`."""
        assert self._env is not None
        self._env.arrange(space)

    def rest(self, indices: Sequence[int]) -> None:
        """Let these simulators rest. It is not answered: it cannot fail, and the next request finds a lost worker."""
        assert self._env is not None
        self._env.rest(indices)

    def picture(self) -> tuple[Array, float | None]:
        """What the first simulator renders, and its frames per second."""
        assert self._env is not None
        return self._env.picture()

    def values_so_far(self) -> list[dict[str, float]]:
        """The user's metrics of each simulator's current episode."""
        assert self._env is not None
        return self._env.values_so_far()

    def rebuild(self, indices: range, restarts: Sequence[int]) -> Info:
        """Close a simulator and make it anew."""
        assert self._env is not None
        return self._sent({"failures": self._env.rebuild(indices, restarts)})

    def begin(self, indices: range, seeds: Sequence[int | None]) -> Info:
        """Begin an episode in these simulators."""
        assert self._env is not None
        # The rank has made room for the rows by now.
        row, own = row_of(self._env.observations), self._env.rows_of(self._numbers)
        self._rows = np.ndarray(own.stop, row, mmap.mmap(self._memory_fd, own.stop * row.itemsize))[own]
        if len(indices) == len(seeds) and seeds[0] is not None:
            seed_globals(seeds[0])
        self._rows["shown"], info = self._env.begin(indices, seeds)
        return self._sent(info)

    def step(self, actions: Array) -> Info:
        """Take `actions` (n, ...), and begin a new episode where one ends."""
        assert self._env is not None
        self._first_unwritten = 0
        return self._write(self._env.step(actions), len(self._rows))

    def _send_ahead(self, index: int, stepped: Stepped) -> None:
        assert self._env is not None
        own = self._env.rows_of(range(index, index + 1))
        info = self._write(stepped, own.stop)
        # The reset changes this simulator's rows once more.
        self._first_unwritten = own.start
        # The rank's end shows when the answer is sent, and is no failure of the simulator.
        with contextlib.suppress(ConnectionError):
            self._channel.send(BeforeReset(index, info))

    def _write(self, stepped: Stepped, stop: int) -> Info:
        """Write the rows of a step up to `stop`; returns its info for the pipe."""
        observations, rewards, terminated, truncated, info = stepped
        part = slice(self._first_unwritten, stop)
        rows = self._rows[part]
        rows["shown"] = observations[part]
        rows["reward"] = rewards[part]
        rows["terminated"] = terminated[part]
        rows["truncated"] = truncated[part]
        for index, final in enumerate(info["final_obs"][part] if "final_obs" in info else ()):
            if final is not None:
                rows["final"][index] = final
        return self._sent(info)

    @staticmethod
    def _sent(info: Info) -> Info:
        """The info for the pipe: a user's exception may not survive pickling."""
        sent = {key: value for key, value in info.items() if key != "final_obs"}
        if "failures" in info:
            sent["failures"] = [(one.indices.start, _packed(one.error)) for one in info["failures"]]
        return sent

    def close(self) -> None:
        """Close the simulators, if they were made."""
        if self._env is not None:
            self._env.close()
