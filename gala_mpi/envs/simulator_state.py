"""The state of simulators that can be saved: those of Gymnasium's classic control, whose whole state lies open.

That is their `state`, a random stream, and the steps that a time limit has counted. Environments that keep state
elsewhere (in a physics engine or an emulator) would be wrong with a part of it, and ALE's vector environment gives
none out: both begin new episodes instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.envs.classic_control import PendulumEnv
from gymnasium.vector import VectorEnv
from gymnasium.wrappers import OrderEnforcing, PassiveEnvChecker, TimeLimit

from gala_mpi.envs.vector_env import SerialVectorEnv

SAVABLE = "gymnasium.envs.classic_control."
PLAIN_WRAPPERS = (TimeLimit, OrderEnforcing, PassiveEnvChecker)
# Of angles, positions and velocities of classic control: Acrobot comes to 9 pi a second, the others to less. Far beyond
# it runs away, and turns an angle back into the circle for ever. Pendulum's angle counts turns, by up to 0.4 a step.
LARGEST_STATE = 30.0
LARGEST_OF_PENDULUM = 1e6

Arrays = dict[str, npt.NDArray[Any]]


def save(vector_envs: Sequence[VectorEnv[Any, Any, Any]]) -> Arrays | None:
    """Return all state by names, or None if it cannot be saved. Simulators are numbered through."""
    envs = _open_ones(vector_envs)
    state: Arrays = {}
    for index, env in enumerate(envs):
        stream = env.unwrapped.np_random.bit_generator.state
        words = [stream["state"]["state"], stream["state"]["inc"]]
        halves = [half for word in words for half in (word >> 64, word & (2**64 - 1))]
        state[f"{index}.state"] = np.array(env.unwrapped.state)
        state[f"{index}.stream"] = np.array([*halves, stream["has_uint32"], stream["uinteger"]], np.uint64)
        state[f"{index}.elapsed"] = np.array([limit._elapsed_steps for limit in _time_limits(env)], np.int64)
    return state or None


def restore(vector_envs: Sequence[VectorEnv[Any, Any, Any]], state: Mapping[str, npt.NDArray[Any]]) -> None:
    """Take over what `save` gave of the same environments, after a reset. Raises ValueError if it is of others."""
    now = save(vector_envs)
    if now is None or _kinds(now) != _kinds(state):
        raise ValueError("the state is not one of these simulators")
    envs = _open_ones(vector_envs)
    for index, env in enumerate(envs):
        largest = LARGEST_OF_PENDULUM if isinstance(env.unwrapped, PendulumEnv) else LARGEST_STATE
        if not (np.abs(state[f"{index}.state"]) <= largest).all():
            raise ValueError(f"{index}.state is out of range")
    for index, env in enumerate(envs):
        words = [int(word) for word in state[f"{index}.stream"]]
        stream: dict[str, Any] = {"bit_generator": "PCG64"}
        stream["state"] = {"state": words[0] << 64 | words[1], "inc": words[2] << 64 | words[3]}
        stream["has_uint32"] = words[4] & 1
        stream["uinteger"] = words[5] & (2**32 - 1)
        env.unwrapped.np_random.bit_generator.state = stream
        env.unwrapped.state = state[f"{index}.state"].copy()
        for limit, steps in zip(_time_limits(env), state[f"{index}.elapsed"], strict=True):
            limit._elapsed_steps = int(steps)


def _kinds(state: Mapping[str, npt.NDArray[Any]]) -> dict[str, tuple[Any, str]]:
    return {name: (values.shape, values.dtype.kind) for name, values in state.items()}


def _open_ones(vector_envs: Sequence[VectorEnv[Any, Any, Any]]) -> list[Any]:
    """Return the environments one by one if their whole state lies open, else none."""
    envs: list[Any] = []
    for vector_env in vector_envs:
        spec = vector_env.spec
        if not isinstance(vector_env, SerialVectorEnv) or spec is None or not str(spec.entry_point).startswith(SAVABLE):
            return []
        envs += vector_env.envs
    # Others may have a state of their own: statistics by which observations are normalised, say.
    if any(type(wrapper) not in PLAIN_WRAPPERS for env in envs for wrapper in _wrappers(env)):
        return []
    kinds = {env.unwrapped.np_random.bit_generator.state["bit_generator"] for env in envs}
    return envs if kinds == {"PCG64"} else []


def _time_limits(env: gymnasium.Env[Any, Any]) -> list[Any]:
    """Return the wrappers of `env` that count its steps."""
    return [wrapper for wrapper in _wrappers(env) if isinstance(wrapper, TimeLimit)]


def _wrappers(env: gymnasium.Env[Any, Any]) -> list[Any]:
    """Return all wrappers of `env`, the outermost first."""
    wrappers: list[Any] = []
    while isinstance(env, gymnasium.Wrapper):
        wrappers.append(env)
        env = env.env
    return wrappers
