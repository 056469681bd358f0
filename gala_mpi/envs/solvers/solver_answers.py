"""What a solver's declaration and results say.

They are checked as any input: a solver with a stray pointer can send anything.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.solvers import solver_protocol as protocol
from gala_mpi.envs.solvers.solver_protocol import SolverError
from gala_mpi.envs.spaces import Array

STATE = struct.Struct("=q")


class Result(NamedTuple):
    """An answer to a reset or a step: observations (agents, n), rewards (agents,), and metrics, NaN until set."""

    observations: Array
    rewards: list[float]
    terminated: bool
    truncated: bool
    metrics: dict[str, float]


@dataclass(frozen=True)
class Declaration:
    """What a solver has declared. The spaces are those of one agent.

    Its messages are checked as any input, since a solver with a stray pointer can send anything.
    """

    observation_space: spaces.Box
    action_space: spaces.Box | spaces.Discrete[Any]
    agents: int
    metrics: tuple[str, ...]

    @classmethod
    def read(cls, body: bytes) -> Declaration:
        """Read the body of a SPACES message. Raises SolverError."""
        if len(body) < protocol.SPACES.size:
            raise SolverError(f"sent a short declaration of {len(body)} bytes")
        observations, actions, choices, agents = protocol.SPACES.unpack_from(body)
        _require_count("agents", agents, protocol.MOST_AGENTS)
        _require_count("observations", observations, protocol.MOST_OBSERVATIONS // agents)
        _require_count("actions", actions, 1 if choices else protocol.MOST_ACTIONS // agents)
        _require_count("choices", choices or 1, protocol.MOST_ACTIONS)
        end = protocol.SPACES.size + (0 if choices else 16 * actions)
        if len(body) < end:
            raise SolverError(f"sent a declaration of {len(body):,} bytes instead of {end:,}")
        action_space = spaces.Discrete(choices) if choices else _bounded(body[protocol.SPACES.size : end])
        observation_space = spaces.Box(-np.inf, np.inf, (observations,), np.float64)
        return cls(observation_space, action_space, agents, _names(body[end:]))

    def result(self, body: bytes, *, cut: bool = False) -> Result:
        """Read the body of a RESULT message, as truncated in any case if the episode is to be `cut`. Raises
        SolverError.
        """
        count = self.agents * self.observation_space.shape[0]
        start = STATE.size + 8 * (self.agents + len(self.metrics))
        if len(body) != (expected := start + 8 * count):
            raise SolverError(f"sent a result of {len(body):,} bytes; {count:,} observations need {expected:,}")
        state, *numbers = struct.unpack_from(f"=q{self.agents + len(self.metrics)}d", body)
        if not protocol.RUNNING <= state <= protocol.TRUNCATED:
            raise SolverError(f"sent the state {state}; expected GALA_RUNNING, GALA_TERMINATED or GALA_TRUNCATED")
        return Result(
            np.frombuffer(body, np.float64, offset=start).reshape(self.agents, -1).copy(),
            numbers[: self.agents],
            state == protocol.TERMINATED,
            state == protocol.TRUNCATED or cut,
            dict(zip(self.metrics, numbers[self.agents :], strict=True)),
        )


def _require_count(name: str, count: int, most: int) -> None:
    if not 1 <= count <= most:
        raise SolverError(f"declared {count} {name}; expected 1 to {most:,}")


def _bounded(bounds: bytes) -> spaces.Box:
    low, high = np.frombuffer(bounds, np.float64).reshape(2, -1)
    for wrong in np.flatnonzero(~(low < high)):
        given = f"{low[wrong]:g} to {high[wrong]:g}"
        raise SolverError(f"declared the bounds {given} for action {wrong} (from 0); expected low < high")
    return spaces.Box(low, high, dtype=np.float64)


def _names(listed: bytes) -> tuple[str, ...]:
    *names, rest = listed.split(b"\0", protocol.MOST_METRICS)
    if rest or len(set(names)) < len(names):
        raise SolverError(
            f"declared a malformed list of metrics; expected up to {protocol.MOST_METRICS} distinct names"
        )
    for name in names:
        if not 0 < len(name) <= protocol.LONGEST_NAME or protocol.printable(name).encode() != name:
            raise SolverError(
                f"declared the metric {name[:60]!r}; expected 1 to {protocol.LONGEST_NAME} printable bytes"
            )
    return tuple(name.decode() for name in names)
