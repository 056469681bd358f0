"""How a baseline is named. Imports neither torch nor Gymnasium, so a wrong name is refused at once."""

from __future__ import annotations

import math

from gala_mpi.errors import ConfigError

SETTING, RANDOM, ZERO = "baseline", "random", "zero"
ALLOWED = f"{RANDOM}, {ZERO}, a constant action such as 50 or 0.5,-1, or a controller as module:function"


def constant_of(name: str) -> list[float] | None:
    """The numbers of a constant action; None for `random` and for a controller. Raises ConfigError for other names."""
    if name == RANDOM or ":" in name:
        return None
    try:
        numbers = [0.0] if name == ZERO else [float(word) for word in name.strip("[]() ").replace(",", " ").split()]
    except ValueError:
        numbers = []
    if not numbers or not all(map(math.isfinite, numbers)):
        raise ConfigError(SETTING, name, ALLOWED)
    return numbers


def label(name: str) -> str:
    """What a baseline is called in tables, beside policies."""
    return f"baseline {name}"
