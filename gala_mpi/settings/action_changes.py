"""The values of --max-action-change: one for all actuators, or one for each."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gala_mpi.errors import ConfigError

# It stands for infinity, which JSON lacks, and which would turn sums of limits into NaN.
UNLIMITED = 1e100


def checked_changes(given: Sequence[float]) -> tuple[float, ...]:
    """Return the limits as they are stored, or none if they limit nothing. Raises ConfigError."""
    for value in given:
        if not value > 0:
            raise ConfigError("max_action_change", value, "a change above 0, or inf for an action without a limit")
    changes = tuple(min(float(value), UNLIMITED) for value in given)
    return changes if any(value < UNLIMITED for value in changes) else ()


def same_changes(one: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether two settings mean the same limits, but for the rounding of a rate times a period."""
    if len(one) == 1 and other:
        one = [*one] * len(other)
    if len(other) == 1 and one:
        other = [*other] * len(one)
    return len(one) == len(other) and all(math.isclose(a, b, rel_tol=1e-15) for a, b in zip(one, other, strict=True))


def changes_in_words(changes: Sequence[float]) -> str:
    """Format the limits as the flag takes them, or as "none"."""
    return " ".join(f"{value:.15g}" if value < UNLIMITED else "inf" for value in changes) or "none"
