"""Runs the evaluations of --eval-every in a child process, which uses no MPI."""

from __future__ import annotations

import gc
import pickle
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import cloudpickle
import gymnasium
import torch

from gala_mpi.control.controllers import BLOCK_SIZE
from gala_mpi.envs.instance import Site
from gala_mpi.envs.layout import Layout
from gala_mpi.envs.workers.channel import ChildProcess, LostWorkerError, Parent
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.runs.checkpoint import MOMENTS, PARAMETERS, Tensors
from gala_mpi.settings import TrainConfig
from gala_mpi.train.evaluation.snapshots import SnapshotEvaluator
from gala_mpi.user_code import PROVIDED, SimulatorError, note_progress

# A poll of the child costs about 10 microseconds, which short updates do not pay each time.
POLL_CHILD_EVERY_S = 0.01


class ChildEvaluator:
    """Has a `SnapshotEvaluator` in a child process, and takes the same arguments.

    Making it raises what pickling the user's callables raises, or SimulatorError.
    """

    def __init__(self, config: TrainConfig, site: Site, layout: Layout, *, isolated: bool | None = None) -> None:
        # The script may have registered the id.
        specs = {name: spec for name, spec in gymnasium.registry.items() if name == config.environment.env}
        make_evaluator = partial(SnapshotEvaluator, config, site, layout, isolated=isolated)
        request = cloudpickle.dumps((PROVIDED, specs, make_evaluator))
        timeout_s = BLOCK_SIZE * config.environment.simulator_timeout_s + 1
        self._child = ChildProcess(EvaluationServer, "evaluation", timeout_s, log_prefix="evaluation: ")
        self._next_poll_s = 0.0
        try:
            with _naming_evaluation():
                self._child.call("start", request)
        except BaseException:
            self.close()
            raise

    def submit(self, tensors: Tensors) -> None:
        """Send the policy. If the child has ended, `result` raises that."""
        policy = {name: tensor for name, tensor in tensors.items() if name.startswith((PARAMETERS, MOMENTS))}
        self._child.send("evaluate", policy)

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[PlayedEpisode] | None:
        """Return the episodes, if they are there. Raises SimulatorError if the child fails, ends or hangs."""
        if not wait and time.monotonic() < self._next_poll_s:
            return None
        self._next_poll_s = time.monotonic() + POLL_CHILD_EVERY_S
        is_ready = self._child.poll()
        while not is_ready and wait and not cancelled():
            note_progress()
            is_ready = self._child.poll(10 * POLL_CHILD_EVERY_S)
        with _naming_evaluation():
            return self._child.receive() if is_ready else None

    def close(self) -> None:
        """End the child, which closes its simulators unless it is within a long step."""
        self._child.close()


@contextmanager
def _naming_evaluation() -> Iterator[None]:
    """Say that an error of the child's simulators is one of an evaluation, as the channel's own errors do."""
    try:
        yield
    except LostWorkerError:
        raise
    except SimulatorError as error:
        raise SimulatorError(f"evaluation: {error}") from error.__cause__


class EvaluationServer:
    """The child's side of a `ChildEvaluator`."""

    def __init__(self, parent: Parent) -> None:
        self._parent = parent
        self._evaluator: SnapshotEvaluator | None = None
        torch.set_num_threads(1)
        # Python would go through all of torch's objects once more at the end.
        gc.freeze()

    def start(self, request: bytes) -> None:
        """Take over the user's callables and registered environments, and make the simulators."""
        provided, specs, make_evaluator = pickle.loads(request)
        PROVIDED.update(provided)
        gymnasium.registry.update(specs)
        self._evaluator = make_evaluator()

    def evaluate(self, tensors: Tensors) -> list[PlayedEpisode]:
        """Run a policy's episodes. It ends early if the rank closes the child."""
        assert self._evaluator is not None
        return self._evaluator.run(tensors, self._parent.raise_if_closed)

    def close(self) -> None:
        """Free the simulators."""
        if self._evaluator is not None:
            self._evaluator.close()
