"""The child process that can play evaluations during training. Local; no MPI.

The child is a new program, like a worker: MPI forbids forking. It answers each request with a list of episodes, or with
an error. Meanwhile it sends its warnings, and None about once a second as a sign of life.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import pickle
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection, Pipe

import cloudpickle
import gymnasium
import torch

from gala_mpi import _native
from gala_mpi.envs.instance import Site
from gala_mpi.envs.layout import Layout
from gala_mpi.envs.workers.child_process import follow_parent, start_python
from gala_mpi.envs.workers.vector import CLOSE_WITHIN_S, WorkerError
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.learning.policies.player import BLOCK_SIZE
from gala_mpi.output import event
from gala_mpi.runs.checkpoint import MOMENTS, PARAMETERS, Tensors
from gala_mpi.settings import TrainConfig
from gala_mpi.train.evaluation.snapshots import SnapshotEvaluator
from gala_mpi.user_code import PROGRESS, PROVIDED, SimulatorError, one_line

PROGRAM = "import sys; sys.path[:] = sys.argv[3:]; from gala_mpi.train.evaluation.process import serve; serve()"
# Loading torch from a busy network file system takes minutes.
START_WITHIN_S = 600.0
LOOK_EVERY_S = 0.01
log = logging.getLogger(__name__)


class ChildEvaluator:
    """A `SnapshotEvaluator` in a child process. Raises what pickling the user's callables raises, or SimulatorError."""

    def __init__(self, config: TrainConfig, site: Site, layout: Layout, *, isolated: bool | None = None) -> None:
        # The script may have registered the id.
        specs = {name: spec for name, spec in gymnasium.registry.items() if name == config.environment.env}
        request = cloudpickle.dumps(
            (PROVIDED, specs, partial(SnapshotEvaluator, config, site, layout, isolated=isolated))
        )
        self._timeout_s = BLOCK_SIZE * config.environment.simulator_timeout_s + 1
        self._pipe, theirs = Pipe()
        with theirs:
            self._tree = start_python(PROGRAM, [theirs.fileno()])
        self._process = self._tree.process
        self._next_look_s, self._deadline_s = 0.0, _native.running_s() + START_WITHIN_S + self._timeout_s
        try:
            self._pipe.send_bytes(request)
            self.result(lambda: False, wait=True)
        except BaseException:
            self.close()
            raise

    def submit(self, tensors: Tensors) -> None:
        """Send the policy. If the child has ended, `result` tells."""
        self._deadline_s = _native.running_s() + self._timeout_s
        with contextlib.suppress(ConnectionError):
            self._pipe.send({name: one for name, one in tensors.items() if name.startswith((PARAMETERS, MOMENTS))})

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """The episodes, if they are there. Raises SimulatorError if the child fails, ends or hangs."""
        if not wait and time.monotonic() < self._next_look_s:
            return None
        self._next_look_s = time.monotonic() + LOOK_EVERY_S
        while (episodes := self._receive()) is None and wait and not cancelled():
            PROGRESS.calls += 1
            self._pipe.poll(10 * LOOK_EVERY_S)
        return episodes

    def _receive(self) -> list[PlayedEpisode] | None:
        # A child of its own may hold the pipe open.
        ended = self._process.poll() is not None
        while self._pipe.poll():
            try:
                answer: list[PlayedEpisode] | tuple[str, str] | dict[str, str] | None = self._pipe.recv()
            except (EOFError, ConnectionError):
                ended = True
                break
            self._deadline_s = _native.running_s() + self._timeout_s
            if isinstance(answer, tuple):
                raise SimulatorError(f"evaluation: {answer[0]}") from WorkerError(f"in its process\n{answer[1]}")
            if isinstance(answer, dict):
                log.warning("evaluation: %s", answer["text"], extra=event(answer["event"]))
            elif answer is not None:
                return answer
        if ended:
            code = self._process.wait(CLOSE_WITHIN_S)
            raise SimulatorError(f"evaluation: its process has ended with exit code {code}")
        if _native.running_s() > self._deadline_s:
            raise SimulatorError("evaluation: no answer in time (--simulator-timeout-s)")
        return None

    def close(self) -> None:
        """End the child, which closes its simulators unless it is within a long step."""
        self._pipe.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLOSE_WITHIN_S)
        self._tree.kill()
        self._process.wait(CLOSE_WITHIN_S)


class _ToTheRank(logging.Handler):
    """Warnings, such as those of restarts, belong in the rank's log and file."""

    def __init__(self, pipe: Connection) -> None:
        super().__init__(logging.WARNING)
        self._pipe = pipe

    def emit(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(ConnectionError):
            self._pipe.send({"text": record.getMessage(), "event": getattr(record, "event", "warning")})


def serve() -> None:
    """The child's program: answer until the rank closes the pipe."""
    pipe, parent = Connection(int(sys.argv[1])), int(sys.argv[2])
    if not follow_parent(parent):
        return
    logging.getLogger("gala_mpi").addHandler(_ToTheRank(pipe))
    torch.set_num_threads(1)
    # Python would look through all of torch once more at the end.
    gc.freeze()
    try:
        _answer(pipe)
    except Exception as error:
        with contextlib.suppress(ConnectionError):
            pipe.send((one_line(error), traceback.format_exc()))


def _answer(pipe: Connection) -> None:
    provided, specs, make_evaluator = pickle.loads(pipe.recv_bytes())
    PROVIDED.update(provided)
    gymnasium.registry.update(specs)
    next_s = 0.0

    def sign_of_life() -> None:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + 1
            pipe.send(None)

    with contextlib.closing(make_evaluator()) as evaluator:
        pipe.send([])
        while True:
            pipe.send(evaluator.play(pipe.recv(), sign_of_life))
