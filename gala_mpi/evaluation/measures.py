"""What an engineer measures in an episode, besides its return."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.spaces import UNBOUNDED, Actions, Array, has_bounds
from gala_mpi.evaluation.trajectories import Trajectory

# An action within this share of its range from a bound is at that bound: a squashed policy never quite gets there.
NEAR_BOUND = 0.01


@dataclass(frozen=True)
class Actuator:
    """The use of one action dimension, in its own unit.

    Attributes:
        name: Its name and unit, such as "valve [%]".
        travel: The sum of its absolute changes from an episode's first action on; the mean over episodes and agents.
        largest_change: The largest from one step to the next.
        at_bound: The share of steps in which it is within 1 % of its range from a bound.
    """

    name: str
    travel: float
    largest_change: float
    at_bound: float


@dataclass(frozen=True)
class Actuation:
    """The totals (k,) of an episode's actuators, over the `steps` of all its agents. `travel` is that of one agent."""

    names: tuple[str, ...]
    travel: Array
    largest_change: Array
    steps_at_bound: Array
    steps: int


def measure_actuation(trajectory: Trajectory, actions: Actions) -> Actuation | None:
    """Total the use of an episode's actuators, unless the `actions` are discrete. An absent agent does not move."""
    box = actions.space
    if not isinstance(box, Box):
        return None
    low, high = (bound.ravel().astype(np.float64).clip(-UNBOUNDED, UNBOUNDED) for bound in (box.low, box.high))
    margin = np.where(has_bounds(box).ravel(), NEAR_BOUND * (high - low), 0)
    applied = trajectory.applied
    has_acted = ~np.isnan(applied[..., 0])
    changes = np.fmax(np.abs(applied[1:] - applied[:-1]), 0)
    return Actuation(
        names=tuple(trajectory.actions),
        travel=changes.sum((0, 1)) / max(np.count_nonzero(has_acted.any(0)), 1),
        largest_change=changes.max((0, 1), initial=0),
        steps_at_bound=((applied <= low + margin) | (applied >= high - margin)).sum((0, 1)),
        steps=int(has_acted.sum()),
    )


def summarise_actuators(episodes: Sequence[Actuation]) -> list[Actuator]:
    """Summarise each actuator over all these episodes."""
    if not episodes:
        return []
    travel = np.mean([one.travel for one in episodes], 0)
    largest = np.max([one.largest_change for one in episodes], 0)
    at_bound = np.sum([one.steps_at_bound for one in episodes], 0) / max(sum(one.steps for one in episodes), 1)
    columns = zip(episodes[0].names, travel.tolist(), largest.tolist(), at_bound.tolist(), strict=True)
    return [Actuator(*column) for column in columns]
