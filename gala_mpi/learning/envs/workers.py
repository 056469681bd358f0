"""A rank's simulators in processes of their own, which step at the same time.

What the simulators give lies in memory that the rank shares with its workers, a row each. All else goes through pipes.

| who | writes a simulator's row | reads it |
| --- | --- | --- |
| worker | between a request and its answer | never |
| rank | never | between an answer and the next request |

The memory has no name, and is gone with the last process that has it: nothing is left behind.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import pickle
import signal
import subprocess
import sys
from multiprocessing.connection import Pipe
from typing import Any

import numpy as np
from gymnasium.vector import AutoresetMode

from gala_mpi import _native
from gala_mpi.learning.envs.spaces import Array, Space
from gala_mpi.learning.envs.vector_env import RowVectorEnv
from gala_mpi.learning.envs.worker import HEARD, Maker, row_of
from gala_mpi.learning.envs.wrapper_chain import FIX_THE_ORDER, Chain
from gala_mpi.user_code import SimulatorError

# By these a program would take itself for a rank, should the user's code begin MPI in it.
LAUNCHERS = ("PMI", "OMPI_", "PRTE_", "HYD")
PROGRAM = "import sys; sys.path[:] = sys.argv[4:]; from gala_mpi.learning.envs.worker import serve; serve()"
# Of the time for a rollout, whose own limit cannot tell which simulators hang.
SHARE = 0.9
CLOSE_WITHIN_S = 5.0
# At the process that is waited for.
LOOK_EVERY_S = 1.0


class WorkerError(Exception):
    """What a worker raised, with its traceback as text."""


class Worker:
    """A worker as the rank sees it: it steps the simulators `numbers`."""

    def __init__(self, make: Maker, numbers: range, memory_fd: int) -> None:
        self.numbers = numbers
        self._pipe, theirs = Pipe()
        fds = (theirs.fileno(), memory_fd)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHERS)}
        # The worker takes the mask over, and hears these signals once it knows what to do.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *map(str, fds), str(os.getpid()), *sys.path],
                pass_fds=fds,
                stdin=subprocess.DEVNULL,
                env={"OMP_NUM_THREADS": "1"} | environment,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            theirs.close()
        self.ask("make", make, numbers)

    @property
    def name(self) -> str:
        """The simulators that it steps."""
        first, last = self.numbers[0], self.numbers[-1]
        return f"simulator {first} of this rank" if first == last else f"simulators {first} to {last} of this rank"

    def ask(self, method: str, *arguments: object) -> None:
        """Send a request. If the worker has ended, `answer` tells."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._pipe.send_bytes(pickle.dumps((method, *arguments)))

    def answer(self, deadline_s: float) -> Any:
        """What the worker answers. Raises SimulatorError: its own, or if it has ended, or is late.

        `deadline_s` is an instant of `_native.running_s`: time for which the job was stopped does not count.
        """
        try:
            while not self._pipe.poll(min(max(deadline_s - _native.running_s(), 0), LOOK_EVERY_S)):
                # A child of its own may hold the pipe open.
                if self._process.poll() is not None and not self._pipe.poll():
                    raise EOFError
                # A call that the job was stopped in ends early.
                if _native.running_s() >= deadline_s:
                    # It prints its stack.
                    self._process.send_signal(signal.SIGRTMAX)
                    raise SimulatorError(f"{self.name}: no answer in time (--simulator-timeout-s)")
            found, error = pickle.loads(self._pipe.recv_bytes())
        except (EOFError, ConnectionResetError) as end:
            code = self._process.wait(CLOSE_WITHIN_S)
            how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
            raise SimulatorError(f"{self.name}: the worker has ended {how}") from end
        if error is not None:
            kind, text, lines = error
            raise kind(text) from WorkerError(f"in a worker\n{lines}")
        return found

    def close(self) -> None:
        """Let the process end."""
        self._pipe.close()

    def end(self) -> None:
        """Wait for its end, or bring it about."""
        try:
            self._process.wait(CLOSE_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class WorkerVectorEnv(RowVectorEnv):
    """Simulators of these `numbers` in at most `workers` processes, each of which calls `make` for its part of them.

    It gives what a SerialVectorEnv of them all would give, to the bit. Raises SimulatorError as that does, and if a
    worker ends, or is late where a rollout may take `timeout_s`; SpaceError if there are no rows for what is shown.
    """

    def __init__(self, numbers: range, workers: int, make: Maker, timeout_s: float) -> None:
        self.num_envs, self._first, self._timeout_s = len(numbers), numbers.start, SHARE * timeout_s
        self.metadata = {"autoreset_mode": AutoresetMode.SAME_STEP}
        edges = np.linspace(numbers.start, numbers.stop, min(workers, len(numbers)) + 1).astype(int).tolist()
        memory_fd = os.memfd_create("simulators")
        self._workers: list[Worker] = []
        try:
            for first, following in itertools.pairwise(edges):
                self._workers.append(Worker(make, range(first, following), memory_fd))
            self._take_spaces(self._answers())
            row = row_of(self.observations)
            # Workers find a row by its simulator's number.
            os.ftruncate(memory_fd, numbers.stop * row.itemsize)
            rows = np.ndarray(numbers.stop, row, mmap.mmap(memory_fd, numbers.stop * row.itemsize))
            self._rows = rows[numbers.start :]
        except OSError as error:
            self.close_extras()
            raise SimulatorError(f"its workers cannot start ({error}); use fewer --workers or --simulators") from error
        except BaseException:
            self.close_extras()
            raise
        finally:
            os.close(memory_fd)

    def _take_spaces(self, made: list[tuple[Space, Space, Chain]]) -> None:
        shown, self.single_action_space, self.chain = made[0]
        for worker, others in zip(self._workers, made, strict=True):
            if others[:2] != made[0][:2]:
                raise SimulatorError(f"{worker.name}: other spaces than simulator 0: {others[:2]}")
            if others[2].flattened != self.chain.flattened:
                raise SimulatorError(f"its workers flatten a Dict in different orders; {FIX_THE_ORDER}")
        # Dict spaces are equal in any order, and each process may have its own.
        self.arrange(shown)

    def arrange(self, space: Space) -> None:
        """Have all workers make rows in the key order of `space`."""
        super().arrange(space)
        for worker in self._workers:
            worker.ask("arrange", space)
        self._answers()

    def picture(self) -> tuple[Array, float | None]:
        """What the first simulator renders, and its frames per second. Raises SimulatorError."""
        self._workers[0].ask("picture")
        found: tuple[Array, float | None] = self._workers[0].answer(_native.running_s() + self._timeout_s)
        return found

    def reset(
        self, *, seed: int | list[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Array, dict[str, Any]]:
        """Begin an episode in every simulator, seeded by `seed` and its successors."""
        seeds = [seed + index for index in range(self.num_envs)] if isinstance(seed, int) else seed
        for worker in self._workers:
            worker.ask("reset", seeds and self._part(worker, seeds), options)
        self._answers()
        return self._rows["shown"].copy(), {}

    def step(self, actions: Array) -> tuple[Array, Array, Array, Array, dict[str, Any]]:
        """Take `actions` (N, ...), and begin a new episode where one ends."""
        for worker in self._workers:
            worker.ask("step", self._part(worker, actions))
        self._answers()
        rows = self._rows
        terminated, truncated = rows["terminated"].copy(), rows["truncated"].copy()
        info = {}
        if (over := terminated | truncated).any():
            finals = info["final_obs"] = np.full(self.num_envs, None)
            for index in np.flatnonzero(over):
                finals[index] = rows["final"][index].copy()
        return rows["shown"].copy(), rows["reward"].copy(), terminated, truncated, info

    def close_extras(self, **_: Any) -> None:
        """End all workers."""
        for worker in self._workers:
            worker.close()
        for worker in self._workers:
            worker.end()
        self._workers.clear()

    def _part(self, worker: Worker, values: Any) -> Any:
        """What is the worker's of `values`, one for each simulator."""
        return values[worker.numbers.start - self._first : worker.numbers.stop - self._first]

    def _answers(self) -> list[Any]:
        """The answers of all workers."""
        deadline_s = _native.running_s() + self._timeout_s
        return [worker.answer(deadline_s) for worker in self._workers]
