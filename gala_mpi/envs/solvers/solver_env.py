"""A solver in C, C++ or Fortran as a Gymnasium environment, in either form of launch. Local."""

from __future__ import annotations

import os
import shlex
import shutil
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.instance import current_instance
from gala_mpi.envs.rows import Info, Stepped
from gala_mpi.envs.solvers import solver_protocol as protocol
from gala_mpi.envs.solvers.solver_process import SolverProcess
from gala_mpi.envs.solvers.solver_protocol import SOLVER as SOLVER
from gala_mpi.envs.solvers.solver_protocol import Channel, Kind, Pool, SolverError, message
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.user_code import SimulatorError, note_progress

# Of --simulator-timeout-s: this deadline comes before those of a worker and of the rank, which cannot name the solver.
SHARE = 0.8
# Seeds fit Fortran's default integer.
SEEDS = 2**31
# Wrappers with these methods pass each action on unchanged.
TRANSPARENT_STEPS = (gymnasium.Wrapper.step, gymnasium.ObservationWrapper.step, gymnasium.RewardWrapper.step)

launched: Pool | None = None
"""This rank's share of the solver's ranks, if the job has any."""


class Result(NamedTuple):
    """A solver's answer to a reset or a step."""

    observation: Array
    reward: float
    terminated: bool
    truncated: bool


def check_solver(config: EnvironmentConfig, *, dry: bool = False) -> None:
    """Raise ConfigError if the settings do not fit a solver, or, unless `dry`, the way the job was launched."""
    if config.env_kwargs:
        raise ConfigError.because("env_kwargs", "a solver takes none; pass arguments on its own command line")
    if config.ranks_per_simulator > 1:
        remedy = "a solver's ranks are divided evenly among the simulators, so set --simulators instead"
        raise ConfigError.because("ranks_per_simulator", f"applies only to environments in Python; {remedy}")
    if config.env_command is not None:
        program = _words(config.env_command)[0]
        if "{" not in program and shutil.which(program) is None:
            remedy = f"write ./{program}" if shutil.which(f"./{program}") else "check its path and its permissions"
            raise ConfigError.because("env_command", f"{program!r} is not an executable file or on the PATH; {remedy}")
    elif launched is None and not dry:
        remedy = "give --env-command ./solver, or launch it in this job: mpirun -n 4 gala-mpi ... : -n 16 ./solver"
        raise ConfigError.because("env", f"the environment is a solver, but none is given; {remedy}")
    elif config.workers:
        raise ConfigError("workers", config.workers, "0 with an MPI solver: its instances already run in parallel")


def _words(command: str) -> list[str]:
    try:
        return shlex.split(command)
    except ValueError as error:
        raise ConfigError("env_command", command, f"a command, quoted as for a shell ({error})") from error


def make_solver(config: EnvironmentConfig) -> SolverEnv:
    """The instance that is being constructed, after `check_solver`. Raises SimulatorError."""
    instance, timeout_s = current_instance(), SHARE * config.simulator_timeout_s
    channel: Channel
    if config.env_command is not None:
        channel = SolverProcess([instance.fill(word) for word in _words(config.env_command)], timeout_s)
    else:
        assert launched is not None
        channel = launched.take(instance.index % config.simulators, config.simulators, timeout_s)
    return SolverEnv(channel, instance.index, instance.seed, os.fsencode(instance.folder), config.max_episode_steps)


def declared_spaces(body: bytes) -> tuple[spaces.Box, spaces.Box | spaces.Discrete[Any]]:
    """The observation space and the action space in a SPACES message. Raises SolverError."""
    if len(body) < protocol.SPACES.size:
        raise SolverError(f"sent a short declaration of {len(body)} bytes")
    observations, actions, choices, _ = protocol.SPACES.unpack_from(body)
    for name, count, fewest, most in (
        ("observations", observations, 1, protocol.MOST_OBSERVATIONS),
        ("actions", actions, 1, 1 if choices else protocol.MOST_ACTIONS),
        ("choices", choices, 0, protocol.MOST_ACTIONS),
    ):
        if not fewest <= count <= most:
            raise SolverError(f"declared {count} {name}; expected 1 to {most:,}")
    if len(body) != (expected := protocol.SPACES.size + (0 if choices else 16 * actions)):
        raise SolverError(f"sent a declaration of {len(body):,} bytes instead of {expected:,}")
    seen = spaces.Box(-np.inf, np.inf, (observations,), np.float32)
    if choices:
        return seen, spaces.Discrete(choices)
    low, high = np.frombuffer(body, np.float64, offset=protocol.SPACES.size).reshape(2, actions)
    for wrong in np.flatnonzero(~(low < high)):
        bounds = f"{low[wrong]:g} to {high[wrong]:g}"
        raise SolverError(f"declared the bounds {bounds} for action {wrong} (from 0); expected low < high")
    return seen, spaces.Box(low, high, dtype=np.float64)


class SolverEnv(gymnasium.Env[Array, Any]):
    """The solver behind `channel`, with episodes of at most `limit` steps. Raises SimulatorError, as do its methods.

    A call can be made ahead, by `begin_reset` or `begin_step` and then `finish`: the same call then returns its result.
    """

    def __init__(self, channel: Channel, index: int, seed: int, folder: bytes, limit: int | None = None) -> None:
        self._channel, self._name = channel, f"solver instance {index} ({channel.name})"
        self._limit, self._steps = limit, 0
        self._call: tuple[Kind, int | None] = (Kind.RESET, None)
        self._ahead: deque[tuple[tuple[Kind, int | None], Result | SolverError]] = deque()
        try:
            seen, self.action_space = declared_spaces(channel.greet(index, seed, folder))
        except SolverError as error:
            channel.close()
            raise SimulatorError(f"{self._name} {error}") from None
        self.observation_space, self._values = seen, seen.shape[0]

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, dict[str, Any]]:
        """Begin an episode. The solver gets a new seed for each, from the stream that `seed` starts."""
        if not self._is_ahead(Kind.RESET, seed):
            self.begin_reset(seed)
            self.finish()
        return self._result().observation, {}

    def step(self, action: Any) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        """Take an action."""
        if not self._is_ahead(Kind.STEP):
            self.begin_step(action)
            self.finish()
        return (*self._result(), {})

    def close(self) -> None:
        """Give the instance up."""
        self._channel.close()

    def begin_reset(self, seed: int | None = None) -> None:
        """Request a new episode."""
        super().reset(seed=seed)
        self._call, self._steps = (Kind.RESET, seed), 0
        self._channel.send(message(Kind.RESET, protocol.RESET.pack(self.np_random.integers(1, SEEDS))))

    def begin_step(self, action: Any) -> None:
        """Request a step."""
        self._ahead.clear()
        self._call, self._steps = (Kind.STEP, None), self._steps + 1
        self._channel.send(message(Kind.STEP, np.asarray(action, np.float64).tobytes()))

    def finish(self) -> bool:
        """Wait for the answer to the request, and keep it or the error; returns whether the episode has ended."""
        try:
            result = self._decode(self._channel.receive(Kind.RESULT))
        except SolverError as error:
            self._ahead.append((self._call, error))
            return False
        self._ahead.append((self._call, result))
        return result.terminated or result.truncated

    def _decode(self, body: bytes) -> Result:
        if len(body) != (expected := protocol.RESULT.size + 4 * self._values):
            raise SolverError(f"sent a result of {len(body):,} bytes; {self._values:,} observations need {expected:,}")
        reward, state = protocol.RESULT.unpack_from(body)
        if not protocol.RUNNING <= state <= protocol.TRUNCATED:
            raise SolverError(f"sent the state {state}; expected GALA_RUNNING, GALA_TERMINATED or GALA_TRUNCATED")
        observation = np.frombuffer(body, np.float32, offset=protocol.RESULT.size).copy()
        truncated = state == protocol.TRUNCATED or self._steps == self._limit
        return Result(observation, reward, state == protocol.TERMINATED, truncated)

    def _is_ahead(self, kind: Kind, seed: int | None = None) -> bool:
        if self._ahead and self._ahead[0][0] != (kind, seed):
            self._ahead.clear()
        return bool(self._ahead)

    def _result(self) -> Result:
        _, result = self._ahead.popleft()
        if isinstance(result, SolverError):
            raise SimulatorError(f"{self._name} {result}")
        return result


class SolverVectorEnv(SerialVectorEnv):
    """Solvers that compute at the same time: all get their request before any answer is awaited.

    Behind a wrapper that may change actions they step one after the other. Behind any wrapper they reset so: it may
    read the files of the last episode, or write those of the next, before it calls `reset`.
    """

    def begin(self, indices: range, seeds: Sequence[int | None]) -> tuple[Array, Info]:
        """Begin an episode in these simulators."""
        self._reset_together([(solver, seeds[index]) for index, solver in self._solvers() if index in indices])
        return super().begin(indices, seeds)

    def step(self, actions: Array) -> Stepped:
        """Take `actions` (N, ...), and begin a new episode where one ends."""
        solvers = self._solvers()
        for index, solver in solvers:
            solver.begin_step(actions[index])
        self._reset_together([(solver, None) for _, solver in solvers if self._finish(solver)])
        return super().step(actions)

    def _reset_together(self, seeded: Sequence[tuple[SolverEnv, int | None]]) -> None:
        seeded = [(solver, seed) for solver, seed in seeded if solver in self.envs]
        for solver, seed in seeded:
            solver.begin_reset(seed)
        for solver, _ in seeded:
            self._finish(solver)

    def _finish(self, solver: SolverEnv) -> bool:
        note_progress()
        return solver.finish()

    def _solvers(self) -> list[tuple[int, SolverEnv]]:
        found = []
        for index, env in enumerate(self.envs if len(self.envs) > 1 else ()):
            while isinstance(env, gymnasium.Wrapper) and type(env).step in TRANSPARENT_STEPS:
                env = env.env
            if isinstance(env, SolverEnv):
                found.append((index, env))
        return found
