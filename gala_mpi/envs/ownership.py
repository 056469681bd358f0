"""No two simulators of a process may step the same object, whichever vector or wrapper holds it."""

from __future__ import annotations

import weakref
from typing import Any

from gymnasium.vector import VectorEnv

from gala_mpi.envs.signatures import iterate_layers
from gala_mpi.user_code import SimulatorError

# By the id of each innermost environment: that object, which keeps the id taken.
_claimed: weakref.WeakKeyDictionary[VectorEnv[Any, Any, Any], dict[int, object]] = weakref.WeakKeyDictionary()


def claim(env: object, vector: VectorEnv[Any, Any, Any]) -> None:
    """Note that `vector` steps `env`, until it closes or releases it.

    Raises SimulatorError if another simulator of this process steps the same object, whichever vector or wrapper holds
    it.
    """
    core = [env, *iterate_layers(env)][-1]
    if any(id(core) in held for other, held in _claimed.items() if not other.closed):
        raise SimulatorError(
            f"two simulators got the same {type(core).__name__} object, and would step each other's episodes; the "
            "factory must construct a new environment in each call, unlike `lambda: env`"
        )
    _claimed.setdefault(vector, {})[id(core)] = core


def release(env: object, vector: VectorEnv[Any, Any, Any]) -> None:
    """Note that `vector` steps `env` no more."""
    core = [env, *iterate_layers(env)][-1]
    _claimed.get(vector, {}).pop(id(core), None)
