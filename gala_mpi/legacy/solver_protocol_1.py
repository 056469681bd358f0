"""How solvers that were built with the library of 0.2.0 differ from today's. Local.

They have one agent and no metrics: SPACES has 0 for the agents and no names. RESULT is f64 reward, i64 state, and f32
observations. A rank of an MPI solver works out its learner by itself, from equal shares of the solver's ranks. So it
counts instances within its learner's share, and only a lone learner can set an instance aside for evaluation.
"""

from __future__ import annotations

import struct

import numpy as np

VERSION = 1
AGENTS = 1
OBSERVATION_TYPE = np.float32
REWARD_AND_STATE = struct.Struct("=dq")
UNEQUAL_SHARES = "the MPI solver uses protocol version 1; rebuild it with the library in `gala-mpi --solver-dir`"


def state_and_reward(body: bytes) -> tuple[int, float]:
    """Those of a RESULT, in the order of today's."""
    reward, state = REWARD_AND_STATE.unpack_from(body)
    return state, reward


def needs_equal_shares(version: int, learners: int) -> bool:
    """Whether an MPI solver of this `version` cannot give one of so many `learners` more ranks than another."""
    return version == VERSION and learners > 1


def first_counted_rank(version: int, share: range) -> int:
    """The place among the solver's ranks from which those of a learner's `share` count their instances."""
    return share.start if version == VERSION else 0
