"""Observations and actions with the names and units that an environment declares."""

from __future__ import annotations

import math
from dataclasses import replace

from gala_mpi.envs.spaces import Actions, Observations, SpaceError
from gala_mpi.signals import Signals


def named(observations: Observations, actions: Actions, signals: Signals) -> tuple[Observations, Actions]:
    """Return the spaces with the names and units of `signals`. Raises SpaceError if their numbers differ."""
    unmasked = observations.unmasked
    if signals.observations and not unmasked.plain:
        raise SpaceError("its signals name observations, but only those of a Box can be named; leave them out")
    for side, given, count in (
        ("observations", signals.observations, math.prod(unmasked.shape)),
        ("actions", signals.actions, actions.count),
    ):
        if given and len(given) != count:
            raise SpaceError(f"its signals name {len(given)} {side}, but its space has {count}; name each one")
    inner = observations.inner and replace(observations.inner, signals=signals.observations)
    return replace(observations, signals=signals.observations, inner=inner), replace(actions, signals=signals.actions)
