"""A call from Python: its arguments as a command's options, and the caller's process left as it was."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import torch

from gala_mpi.control.baselines import ALLOWED_BASELINES
from gala_mpi.envs.seeding import save_globals, seed_globals
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.evaluation.options import RUN
from gala_mpi.evaluation.parameters import MEMBERS
from gala_mpi.settings.keywords import as_keyword
from gala_mpi.user_code import PROVIDED, provide, withdraw

Code = str | Callable[..., Any]
Codes = Code | Sequence[Code]


class _Borrowed(gymnasium.Wrapper[Any, Any, Any, Any]):
    def close(self) -> None:
        """Do nothing: the caller closes it."""


def _lending(env: gymnasium.Env[Any, Any]) -> Code:
    """Make a factory that gives the caller's environment, and has its name in messages."""

    def make() -> _Borrowed:
        return _Borrowed(env)

    kind = type(env.unwrapped)
    make.__module__ = kind.__module__
    make.__qualname__ = kind.__qualname__
    return make


def several(value: Any) -> tuple[Any, ...]:
    """Turn one value, or a list of them, into a tuple."""
    return tuple(value) if isinstance(value, list | tuple) else (value,)


def one_policy(policy: str | int) -> tuple[str]:
    """Turn a policy's name into the option's value. Raises ConfigError if it stands for several policies."""
    if policy == MEMBERS:
        raise ConfigError("policy", policy, "one policy: mean, best, or the number of a rank")
    return (str(policy),)


@contextlib.contextmanager
def call_from_python(
    run: str | os.PathLike[str] | None,
    *,
    env: Code | gymnasium.Env[Any, Any] | None,
    env_kwargs: Mapping[str, Any] | None,
    wrapper: Codes,
    import_: str | Sequence[str],
    network: Code | None,
    base_controller: Code | None,
    needs_run: bool = True,
) -> Iterator[dict[str, Any]]:
    """Turn the arguments of `evaluate` or `load_policy` into the fields of `RunOptions`. Raises ConfigError.

    Callables have names until the block ends. Then the caller's process is put back as it was.

    Args:
        run: The run's folder.
        env: An id, a name, a factory, or an environment that the caller lends.
        env_kwargs: The environment's arguments.
        wrapper: The wrappers, as callables or names.
        import_: Modules to import first.
        network: The network's factory, or its name.
        base_controller: The base controller, or its name.
        needs_run: Whether None is refused as `run`.
    """
    if not isinstance(run, str | os.PathLike) and (needs_run or run is not None):
        raise ConfigError(RUN, run, "the folder of a run")
    factory = _lending(env) if isinstance(env, gymnasium.Env) else env
    with _process_kept():
        yield {
            "run": None if run is None else at_home(RUN, Path(run)).absolute(),
            "env": None if factory is None else _name("env", factory),
            "env_kwargs": tuple(_keyword(*item) for item in (env_kwargs or {}).items()),
            "wrapper": tuple(_name("wrapper", one) for one in several(wrapper)),
            "import_": several(import_),
            "network": None if network is None else _name("network", network),
            "base_controller": None if base_controller is None else _name("base_controller", base_controller),
        }


def _name(setting: str, code: object) -> str:
    if isinstance(code, str):
        return code
    if not callable(code) or (isinstance(code, torch.nn.Module) and setting != "base_controller"):
        raise ConfigError(setting, type(code), "a function or class that makes one, or its name as module:name")
    return provide(code)


def baseline_name(baseline: object) -> str:
    """Return what --baseline would be given, within `call_from_python`. Raises ConfigError."""
    if isinstance(baseline, str):
        return baseline
    if callable(baseline):
        return provide(baseline)
    numbers = np.array(baseline, object).ravel().tolist()
    if not numbers or not all(isinstance(number, Real) for number in numbers):
        raise ConfigError("baseline", baseline, f"{ALLOWED_BASELINES}, or a callable")
    return ",".join(map(str, numbers))


def _keyword(name: str, value: object) -> str:
    if isinstance(value, np.generic):
        value = value.item()
    elif isinstance(value, os.PathLike):
        value = os.fsdecode(value)
    return as_keyword(name, value, exact=False)


@contextlib.contextmanager
def _process_kept() -> Iterator[None]:
    """Restore what making networks and simulators changes: the global generators, torch's settings, and os._exit."""
    restore_generators = save_globals()
    threads = torch.get_num_threads()
    dtype = torch.get_default_dtype()
    end = os._exit
    # The caller may be a callback, whose training still needs its names.
    names = set(PROVIDED)
    gpus = range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)  # type: ignore[no-untyped-call]
    with torch.random.fork_rng(devices=list(gpus)):
        try:
            yield
        finally:
            # It forgets which seeds were set, so the next call sets them again.
            seed_globals(0)
            restore_generators()
            torch.set_num_threads(threads)
            torch.set_default_dtype(dtype)
            os._exit = end
            for name in PROVIDED.keys() - names:
                withdraw(name)
