"""Environments whose `reset` does not take Gymnasium's `seed` and `options` as optional keywords."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

KEYWORDS = ("seed", "options")
UNSEEDED = (
    "the environment's reset takes no seed, so its episodes are unseeded: --seed may not repeat them, and simulators "
    "with a fixed seed of their own all run the same ones; write reset(self, seed=None, options=None)"
)


@dataclass(frozen=True)
class _Reset:
    """A `reset` that calls `method` without the keywords that it `lacks`, and with those that it `needs`."""

    method: Callable[..., Any]
    lacks: tuple[str, ...]
    needs: tuple[str, ...]

    def __call__(self, *args: Any, **given: Any) -> Any:
        given = given if args else dict.fromkeys(self.needs) | given
        return self.method(*args, **{name: value for name, value in given.items() if name not in self.lacks})


def iterate_layers(env: Any) -> Iterator[Any]:
    """Yield an environment and those that it wraps, the outermost first: Gymnasium's, PettingZoo's or shimmy's."""
    visited = set()
    while id(env) not in visited and _derives(env, "gymnasium.", "pettingzoo.", "gym."):
        visited.add(id(env))
        yield env
        held = getattr(env, "__dict__", {})
        env = held.get("env", held.get("_env", held.get("gym_env")))


def adapt_resets(env: Any) -> None:
    """Let the `reset` of `env` and of all that it wraps take `seed` and `options` as optional keywords.

    The method is replaced on the instance: wrappers pass both keywords on, and a factory may have applied some.
    """
    for layer in iterate_layers(env):
        try:
            parameters = inspect.signature(layer.reset).parameters
        except (TypeError, ValueError):
            continue
        takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
        lacks = tuple(name for name in KEYWORDS if name not in parameters and not takes_any)
        if takes_any and not isinstance(layer.reset, _Reset) and _parent_lacks_options(layer):
            lacks = ("options",)
        needs = tuple(
            name for name in KEYWORDS if name in parameters and parameters[name].default is inspect.Parameter.empty
        )
        if (lacks or needs) and not _derives(layer, "gym."):
            layer.reset = _Reset(layer.reset, lacks, needs)


def _derives(layer: object, *packages: str) -> bool:
    return any(base.__module__.startswith(packages) for base in type(layer).__mro__)


def _parent_lacks_options(layer: object) -> bool:
    methods = (vars(base).get("reset") for base in type(layer).__mro__[1:])
    specs = (inspect.getfullargspec(method) for method in methods if inspect.isfunction(method))
    return any(not spec.varkw and "options" not in spec.args + spec.kwonlyargs for spec in specs)


def is_unseeded(env: Any) -> bool:
    """Tell whether a seed is dropped on its way into `env`, after `adapt_resets`."""
    return any(isinstance(layer.reset, _Reset) and "seed" in layer.reset.lacks for layer in iterate_layers(env))
