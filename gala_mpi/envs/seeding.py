"""The global generators of `random`, NumPy and torch, which environments often use instead of their own."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

# Keeps these seeds apart from the run's other streams, which come from the same numbers.
SPAWN_KEY = (0x5EED,)
_started: dict[str, tuple[int, ...]] = {}


def _seeders(stream: tuple[int, ...]) -> dict[str, Callable[[], object]]:
    # All three are Mersenne Twisters: with one seed they could draw the same numbers.
    first, second, third = map(int, np.random.SeedSequence(stream, spawn_key=SPAWN_KEY).generate_state(3))
    seeders: dict[str, Callable[[], object]] = {
        "random": lambda: random.seed(first),
        "numpy": lambda: np.random.seed(second),  # noqa: NPY002
    }
    # A worker loads torch only if its environment does.
    if (torch := sys.modules.get("torch")) is not None:
        seeders["torch"] = lambda: torch.manual_seed(third)
    return seeders


def seed_globals(*stream: int) -> None:
    """Seed the global generators of this process from the integers of `stream`."""
    for seed in _seeders(stream).values():
        seed()
    _started.clear()


def seed_at_start(*stream: int) -> None:
    """Seed the global generators for imports and constructors. Nothing happens without a `stream`.

    A repeated call seeds only libraries that were loaded since, so a seed that a user's module sets stays in force.
    """
    for name, seed in _seeders(stream).items() if stream else ():
        if _started.get(name) != stream:
            _started[name] = stream
            seed()


def save_globals() -> Callable[[], None]:
    """Return a function that puts the global generators back into the state that they have now."""
    python = random.getstate()
    numpy = np.random.get_state()  # noqa: NPY002
    torch = sys.modules.get("torch")
    of_torch = torch.get_rng_state() if torch else None

    def restore() -> None:
        random.setstate(python)
        np.random.set_state(numpy)  # noqa: NPY002
        if torch:
            torch.set_rng_state(of_torch)

    return restore


@contextmanager
def keeping_globals() -> Iterator[None]:
    """Let the generators and `seed_at_start` continue after the block as if nothing had drawn or seeded in it."""
    restore = save_globals()
    started = dict(_started)
    try:
        yield
    finally:
        restore()
        _started.clear()
        _started.update(started)


def seeds_of(stream: list[int]) -> tuple[int, int]:
    """Derive independent seeds for a rank's first simulator and for its actions.

    Args:
        stream: The run's seed, followed by the rank and by whatever else sets this start apart.
    """
    simulators, actions = np.random.SeedSequence(stream).generate_state(2)
    # Simulator seeds are int32 in ALE, and consecutive for the simulators of a rank.
    return int(simulators) >> 2, int(actions)
