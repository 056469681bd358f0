"""The names of environments in Python: a Gymnasium id, `module:Id-v0`, or `module:callable`."""

from __future__ import annotations

import contextlib
import difflib
import functools
import importlib.util
import inspect
import re
import shutil
import sys
from collections.abc import Collection
from pathlib import PurePath
from typing import Any

import gymnasium
from gymnasium.envs.registration import EnvSpec

from gala_mpi.envs.kinds import pettingzoo
from gala_mpi.envs.rows import OLD_GYM
from gala_mpi.envs.spaces import SpaceError
from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.user_code import import_named, provided

# Families whose simulators come with an extra: where Gymnasium has them, the module that they need, and the extra.
EXTRAS = {"gymnasium.envs.box2d": ("Box2D", "box2d"), "gymnasium.envs.mujoco": ("mujoco", "mujoco")}
VERSION = re.compile(r"-v\d+$")
OWN = "name your own as module:Id-v0 (the module calls gymnasium.register), module:Class or module:function"


def check_name(env: str) -> None:
    """Import the module that `env` names. Raises ConfigError, with the remedy, if it names no environment."""
    module, colon, name = env.rpartition(":")
    if not colon and name.endswith(".py"):
        stem = PurePath(name).stem
        hint = f"from its folder, give {stem}:Id-v0 (a registered id), {stem}:Class or {stem}:function"
        raise ConfigError.because("env", f"{env!r} is a file; {hint}")
    pettingzoo.check_installed(env)
    if colon and provided(env) is None:
        import_named("env", env, module)
    if _factory(env) is not None:
        return
    try:
        entry = str(gymnasium.spec(name).entry_point)
    except (gymnasium.error.Error, ModuleNotFoundError) as error:
        raise _unknown(env, error) from error
    for family, (needed, extra) in EXTRAS.items():
        if entry.startswith(family) and importlib.util.find_spec(needed) is None:
            raise ConfigError.because("env", f"{env} requires {needed}: pip install 'gala-mpi[{extra}]'")


def _unknown(env: str, error: Exception) -> ConfigError:
    module, colon, name = env.rpartition(":")
    old = getattr(sys.modules.get("gym.envs.registration"), "registry", {})
    if name in getattr(old, "env_specs", old):
        return ConfigError.because("env", f"{name} is registered with gym, not with Gymnasium; {OLD_GYM}")
    if shutil.which(env.partition(" ")[0], path="."):
        return ConfigError.because("env", f"{env!r} is a program; give a solver as --env-command")
    if like := _like(name, pettingzoo.registered_ids() if colon else ()):
        return ConfigError("env", env, like)
    if pettingzoo.seems_meant(env):
        return ConfigError.because("env", f"{name!r} is not a Gymnasium id; {pettingzoo.NAMING}")
    if not colon:
        return ConfigError(
            "env", env, f"a Gymnasium id such as ALE/Pong-v5 or CartPole-v1 ({first_line(error)}); {OWN}"
        )
    # An installed module of the same name hides one in the current directory.
    where = getattr(sys.modules.get(module), "__file__", None) or module
    return ConfigError("env", env, f"an id that {module} registers, or a class or function in {where}")


def _like(name: str, others: Collection[str]) -> str:
    """Name the ids that a wrong name may mean: all versions of it, or names like it. Empty if there are none."""
    plain = VERSION.sub("", name).lower()
    versions = [known for known in (*gymnasium.registry, *others) if VERSION.sub("", known).lower() == plain]
    return " or ".join(versions or difflib.get_close_matches(name, gymnasium.registry, 3, 0.8))


def _factory(env: str) -> Any:
    """Return the class or function that `env` names, or None if it names none or is a Gymnasium id."""
    if (given := provided(env)) is not None:
        return given
    module, _, name = env.rpartition(":")
    if module and name not in gymnasium.registry and name in pettingzoo.registered_ids():
        return pettingzoo.find_factory(name)
    if name in gymnasium.registry or module not in sys.modules or not all(map(str.isidentifier, name.split("."))):
        return None
    try:
        attribute = functools.reduce(getattr, name.split("."), sys.modules[module])
    except (AttributeError, ImportError):
        return None
    return attribute if callable(attribute) else None


def find_spec(env: str) -> EnvSpec:
    """Return Gymnasium's record of `env`, after `check_name`. That of a callable has only the entry point."""
    if (factory := _factory(env)) is None:
        with contextlib.suppress(gymnasium.error.Error):
            return gymnasium.spec(env.rpartition(":")[2])
    return EnvSpec("Unregistered", factory)


def make_named(env: str, options: dict[str, Any]) -> Any:
    """Make one instance of `env` with these keyword arguments, after `check_name`. Raises what its constructor raises.

    It is Gymnasium's, or PettingZoo's without a limit on its steps.
    """
    if (factory := _factory(env)) is None:
        # What Gymnasium's checker warns of does no harm here, or is checked with the simulator's number.
        try:
            return gymnasium.make(env, **{"disable_env_checker": True} | options)
        except TypeError as error:
            if "gym" in sys.modules and "gymnasium.Env" in str(error):
                raise SpaceError(f"it is no gymnasium.Env; {OLD_GYM}") from error
            if isinstance(cause := error.__cause__, TypeError):
                # Gymnasium has repeated the constructor's error with all arguments, whose values are private.
                raise cause from None
            raise
    limit = options.get("max_episode_steps")
    made = factory(**{name: value for name, value in options.items() if name != "max_episode_steps"})
    if inspect.isfunction(made):
        # A make_env that was written for a vector environment returns the function that makes one.
        made = made()
    if pettingzoo.is_parallel(made):
        return made
    if not isinstance(made, gymnasium.Env):
        if any(base.__module__.partition(".")[0] == "gym" for base in type(made).__mro__):
            raise SpaceError(f"{type(made).__name__} is no gymnasium.Env; {OLD_GYM}")
        raise TypeError(f"{env} gave {type(made).__name__}; it must give a single gymnasium.Env or a ParallelEnv")
    return made if limit is None else gymnasium.wrappers.TimeLimit(made, limit)
