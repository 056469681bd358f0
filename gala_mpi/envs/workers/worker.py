"""A worker: a child process that steps a part of a rank's simulators. `WorkerVectorEnv` is its only caller."""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from gala_mpi.envs.rows import Info, Stepped
from gala_mpi.envs.seeding import seed_globals
from gala_mpi.envs.spaces import Array, Observations, Space
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.envs.workers.channel import PackedError, Parent
from gala_mpi.envs.wrapper_chain import Chain

Maker = Callable[[range, Sequence[int]], SerialVectorEnv]
VectorSpaces = tuple[Space, Space, int, Chain]


class BeforeReset(NamedTuple):
    """Sent ahead of a step's answer, as the worker may die in a reset: the rows are written up to `simulator`."""

    simulator: int
    info: Info


def row_type(observations: Observations) -> np.dtype[Any]:
    """Return the type of what a simulator gives in a step. `final` is the last observation of an episode that has
    ended.
    """
    observation = (observations.dtype, observations.shape)
    names = [
        ("observation", *observation),
        ("final", *observation),
        ("reward", "f8"),
        ("terminated", "?"),
        ("truncated", "?"),
    ]
    return np.dtype(names, align=True)


class WorkerServer:
    """What a rank may ask of its worker. What simulators give goes into their rows of the memory that both share."""

    def __init__(self, parent: Parent) -> None:
        self._parent = parent
        # In the step under way, the rows before this one are written.
        self._first_unwritten = 0
        self._opened = contextlib.ExitStack()

    def make(self, make: Maker, numbers: range, restarts: Sequence[int], memory_fd: int) -> VectorSpaces:
        """Make the worker's simulators, and return their two spaces, their number of agents and their wrappers.

        Args:
            make: Makes them, given the next two arguments.
            numbers: Their numbers among those of the rank.
            restarts: How often each has been rebuilt; empty if none has.
            memory_fd: The file in memory that holds the rows.
        """
        env = self._env = make(numbers, restarts)
        self._opened.callback(env.close)
        self._numbers = numbers
        self._memory_fd = memory_fd
        env.before_reset = self._send_ahead
        return env.single_observation_space, env.single_action_space, env.agents, env.chain

    def forward(self, method: str, *arguments: object) -> Any:
        """Call a method of the worker's vector that writes no rows."""
        return getattr(self._env, method)(*arguments)

    def rebuild(self, indices: range, restarts: Sequence[int]) -> Info:
        """Close a simulator and make it anew."""
        return self._sent({"failures": self._env.rebuild(indices, restarts)})

    def begin(self, indices: range, seeds: Sequence[int | None]) -> Info:
        """Begin an episode in these simulators."""
        # The rank has made room for the rows by now.
        row = row_type(self._env.observations)
        own = self._env.simulator_rows(self._numbers)
        self._rows = np.ndarray(own.stop, row, mmap.mmap(self._memory_fd, own.stop * row.itemsize))[own]
        if len(indices) == len(seeds) and seeds[0] is not None:
            seed_globals(seeds[0])
        self._rows["observation"], info = self._env.begin(indices, seeds)
        return self._sent(info)

    def step(self, actions: Array) -> Info:
        """Take `actions` (n, ...), and begin a new episode where one ends."""
        self._first_unwritten = 0
        return self._write(self._env.step(actions), len(self._rows))

    def _send_ahead(self, index: int, stepped: Stepped) -> None:
        own = self._env.simulator_rows(range(index, index + 1))
        info = self._write(stepped, own.stop)
        # The reset changes this simulator's rows once more.
        self._first_unwritten = own.start
        # The rank's end shows when the answer is sent, and is no failure of the simulator.
        with contextlib.suppress(ConnectionError):
            self._parent.send(BeforeReset(index, info))

    def _write(self, stepped: Stepped, stop: int) -> Info:
        """Write the rows of a step up to `stop`; returns its info for the pipe."""
        observations, rewards, terminated, truncated, info = stepped
        part = slice(self._first_unwritten, stop)
        rows = self._rows[part]
        rows["observation"] = observations[part]
        rows["reward"] = rewards[part]
        rows["terminated"] = terminated[part]
        rows["truncated"] = truncated[part]
        for index, final in enumerate(info["final_obs"][part] if "final_obs" in info else ()):
            if final is not None:
                rows["final"][index] = final
        return self._sent(info)

    @staticmethod
    def _sent(info: Info) -> Info:
        """Return the info for the pipe, since a user's exception may not survive pickling."""
        sent = {key: value for key, value in info.items() if key != "final_obs"}
        if "failures" in info:
            sent["failures"] = [(one.indices.start, PackedError.pack(one.error)) for one in info["failures"]]
        return sent

    def close(self) -> None:
        """Close the simulators, if they were made."""
        self._opened.close()
