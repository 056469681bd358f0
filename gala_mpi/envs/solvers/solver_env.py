"""A solver in C, C++ or Fortran as a Gymnasium environment, in either form of launch."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import gymnasium
import numpy as np

from gala_mpi.envs.info_values import DECLARED
from gala_mpi.envs.instance import Instance, current_instance
from gala_mpi.envs.solvers.solver_answers import Declaration, Result
from gala_mpi.envs.solvers.solver_command import split_command
from gala_mpi.envs.solvers.solver_process import SolverProcess
from gala_mpi.envs.solvers.solver_protocol import RESET, MessageType, Pool, SolverChannel, SolverError, message
from gala_mpi.envs.spaces import Array
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import SimulatorError, note_progress

# Seeds fit Fortran's default integer.
SEEDS = 2**31
# Of --simulator-timeout-s: this deadline comes before those of a worker and of the rank, which cannot name the solver.
SHARE = 0.8

# What follows the command of an instance.
Arguments = Callable[[Instance], Sequence[str]]

launched: Pool | None = None
"""This rank's share of the solver's ranks, if the job has any."""
# Within `side_by_side`: those that are starting, until `make_solver` takes them.
_starting: dict[Instance, SolverChannel] = {}


@contextlib.contextmanager
def side_by_side(config: EnvironmentConfig, instances: Iterable[Instance], arguments: Arguments) -> Iterator[None]:
    """Start these instances at once, for `make_solver` within the block.

    Wrappers cannot tell: each is made only after its solver has declared its spaces. Those not taken are closed.
    """
    own = []
    try:
        # `make_solver` will fail in the same way, where the error gets the simulator's name.
        with contextlib.suppress(Exception):
            for instance in instances:
                note_progress()
                _starting[instance] = _start(config, instance, arguments(instance))
                own.append(instance)
        yield
    finally:
        for instance in own:
            if channel := _starting.pop(instance, None):
                channel.close()


def make_solver(config: EnvironmentConfig, arguments: Arguments = lambda instance: ()) -> SolverEnv:
    """Connect to the solver of the instance that is being made. Raises SimulatorError."""
    instance = current_instance()
    channel = _starting.pop(instance, None) or _start(config, instance, arguments(instance))
    return SolverEnv(channel, instance.index, instance.seed, os.fsencode(instance.folder), config.max_episode_steps)


def _start(config: EnvironmentConfig, instance: Instance, arguments: Sequence[str]) -> SolverChannel:
    timeout_s = SHARE * config.simulator_timeout_s
    folder = instance.folder
    channel: SolverChannel
    if config.env_command is not None:
        words = [*split_command(config.env_command), *arguments]
        channel = SolverProcess([instance.fill(word) for word in words], timeout_s, folder)
    else:
        assert launched is not None
        number = instance.index % config.simulators
        channel = launched.take(number, config.simulators, timeout_s, evaluation=instance.evaluation)
    channel.greet(instance.index, instance.seed, os.fsencode(folder))
    return channel


class SolverEnv(gymnasium.Env[Array, Any]):
    """The solver behind `channel`, with episodes of at most `limit` steps. It raises SimulatorError.

    A call can be made ahead, by `begin_reset` or `begin_step` and then `finish`: the same call then returns its result.
    `reset` and `step` serve a single agent; several need `SolverAgents`.
    """

    def __init__(self, channel: SolverChannel, index: int, seed: int, folder: bytes, limit: int | None = None) -> None:
        self.channel = channel
        self._name = f"solver instance {index} ({channel.name})"
        self._limit = limit
        self._steps = 0
        self._call: tuple[MessageType, int | None] = (MessageType.RESET, None)
        self._ahead: deque[tuple[tuple[MessageType, int | None], Result | SolverError]] = deque()
        channel.greet(index, seed, folder)
        try:
            self.declared = Declaration.read(channel.declaration())
        except SolverError as error:
            explained = self._explained(error)
            channel.close()
            raise explained from None
        self.observation_space = self.declared.observation_space
        self.action_space = self.declared.action_space
        self.metadata = {"render_modes": [], DECLARED: self.declared.metrics}

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, dict[str, Any]]:
        """Begin an episode. The solver gets a new seed for each, from the stream that `seed` starts."""
        result = self.reset_all(seed)
        return result.observations[0], result.metrics

    def step(self, action: Any) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        """Take an action."""
        observations, rewards, terminated, truncated, metrics = self.step_all(action)
        return observations[0], rewards[0], terminated, truncated, metrics

    def reset_all(self, seed: int | None) -> Result:
        """Begin an episode, and return the result for all agents."""
        if not self._is_ahead(MessageType.RESET, seed):
            self.begin_reset(seed)
            self.finish()
        return self._result()

    def step_all(self, actions: Any) -> Result:
        """Take the actions (agents, ...) of all agents."""
        if not self._is_ahead(MessageType.STEP):
            self.begin_step(actions)
            self.finish()
        return self._result()

    def close(self) -> None:
        """Give the instance up."""
        self.channel.close()

    def begin_reset(self, seed: int | None = None) -> None:
        """Request a new episode."""
        super().reset(seed=seed)
        self._call = (MessageType.RESET, seed)
        self._steps = 0
        self.channel.send(message(MessageType.RESET, RESET.pack(self.np_random.integers(1, SEEDS))))

    def begin_step(self, actions: Any) -> None:
        """Request a step."""
        self._ahead.clear()
        self._call = (MessageType.STEP, None)
        self._steps = self._steps + 1
        self.channel.send(message(MessageType.STEP, np.asarray(actions, np.float64).tobytes()))

    def finish(self) -> bool:
        """Wait for the answer to the request, and keep it or the error; returns whether the episode has ended."""
        try:
            result = self.declared.result(self.channel.receive(MessageType.RESULT), cut=self._steps == self._limit)
        except SolverError as error:
            self._ahead.append((self._call, error))
            return False
        self._ahead.append((self._call, result))
        return result.terminated or result.truncated

    def _is_ahead(self, kind: MessageType, seed: int | None = None) -> bool:
        if self._ahead and self._ahead[0][0] != (kind, seed):
            self._ahead.clear()
        return bool(self._ahead)

    def _result(self) -> Result:
        _, result = self._ahead.popleft()
        if isinstance(result, SolverError):
            raise self._explained(result)
        return result

    def _explained(self, error: SolverError) -> SimulatorError:
        return SimulatorError(f"{self._name} {error}{self.channel.last_words()}")
