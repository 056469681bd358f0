"""What every kind puts around a simulator: the user's wrappers, action masks, and rows for several agents."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import gymnasium

from gala_mpi.envs.instance import instance_being_made
from gala_mpi.envs.kinds.pettingzoo import ParallelAgents, is_parallel
from gala_mpi.envs.masks import WithMasks
from gala_mpi.envs.signatures import adapt_resets
from gala_mpi.envs.spaces import masked_space
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import import_named, provided

Env = gymnasium.Env[Any, Any]


def find_wrapper(value: str) -> Callable[[Env], Env]:
    """Return the callable that a value of --wrapper names. Raises ConfigError."""
    if (given := provided(value)) is not None:
        return given
    module, _, name = value.partition(":")
    if not name:
        raise ConfigError("wrapper", value, "module:callable, such as gymnasium.wrappers:FlattenObservation")
    wrapper = getattr(import_named("wrapper", value, module), name, None)
    if not callable(wrapper):
        raise ConfigError("wrapper", value, f"something in {module} that can be called with an environment")
    return wrapper  # type: ignore[no-any-return]


def wrapped(env: Any, config: EnvironmentConfig, limit: int | None) -> Env:
    """Put the user's wrappers, action masks and rows for several agents around a simulator. Close it if that fails.

    `limit` truncates the episodes of several agents. A single agent's environment must have its limit already.
    """
    with closed_on_error(env):
        adapt_resets(env)
        for name in config.wrapper:
            env = find_wrapper(name)(env)
            if not isinstance(env, gymnasium.Env) and not is_parallel(env):
                raise TypeError(f"--wrapper {name} gave {env!r:.80}; expected an environment")
            adapt_resets(env)
        if is_parallel(env):
            return ParallelAgents(env, limit, masks=bool(config.action_masks), warns=instance_being_made().index == 0)
        if config.action_masks:
            return WithMasks(env, masked_space(env.observation_space, env.action_space))
        single: Env = env
        return single


@contextlib.contextmanager
def closed_on_error(env: Env) -> Iterator[None]:
    """Close the simulator if the block raises: it may have started a program."""
    try:
        yield
    except Exception:
        with contextlib.suppress(Exception):
            env.close()
        raise
