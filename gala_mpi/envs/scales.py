"""Warnings on observations and actions whose scale does not suit the run's settings."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.checks import PolicySignals, has_numbers
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.simulators import Simulators
from gala_mpi.envs.spaces import PLACEHOLDER, UNBOUNDED, Actions, Array, Observations
from gala_mpi.settings import TrainConfig

# Inputs below these hardly move a freshly initialised network: of an image after scaling, and of other values.
DIM_IMAGE = 1 / 8
TINY_VALUE = 1e-4
WIDE_ACTION = 999


def watch_signals(config: TrainConfig, simulators: Simulators) -> None:
    """Have the first steps warn of a small signal on a large offset that the policy cannot see."""
    observations = simulators.observations
    if has_numbers(observations):
        normalised = config.learner.normalise_observations
        signals = PolicySignals(observations, normalised=normalised, rounded_by=simulators.chain.rounding)
        simulators.checks.watch_signals(signals)


def action_warnings(config: TrainConfig, actions: Actions) -> Iterator[str]:
    """Yield a warning on bounds so wide that they may be real, or stand for none."""
    box = actions.space
    if config.environment.scale_actions and isinstance(box, Box):
        reach = np.minimum(-box.low.astype(np.float64), box.high).ravel()
        for size in reach[(reach >= WIDE_ACTION) & (reach < UNBOUNDED)][:1]:
            if size < PLACEHOLDER:
                yield f"actions are scaled to bounds of about {size:g}; if these mean none, pass --no-scale-actions"
            else:
                yield f"action bounds of about {size:g} count as none; if they are real, rescale actions in a --wrapper"


def scale_warnings(config: TrainConfig, observations: Observations, first: Array) -> Iterator[str]:
    """Yield warnings on inputs that are too small to learn from, judged by the `first` observations (N, ...)."""
    if find_kind(config.environment).traits.preprocessing:
        return
    rows = first.reshape(len(first), -1)
    largest = np.abs(np.array([rows.min(0), rows.max(0)], np.float64)).max(0)
    images = [part for part in observations.parts if part.sides is not None]
    if config.policy.image_scale is not None and not images:
        yield "--image-scale: ignored because the observations contain no image"
    for part in images if config.policy.image_scale is None else ():
        if 0 < (brightest := largest[part.start : part.start + part.size].max()) < DIM_IMAGE * part.scale:
            yield (
                f"an image is divided by {part.scale:g}, but its first values reach only {brightest:g}; if they stay "
                f"so small, as tile codes do, the policy will hardly learn: pass --image-scale {brightest:g}"
            )
    if not config.learner.normalise_observations and ":" not in config.policy.network:
        numbers = observations.numbers
        # One small value among others may be a body at rest, unless its bounds are small too.
        sizes = np.minimum(np.abs(observations.bounds).max(0)[numbers], largest[numbers].max(initial=0) or np.inf)
        for column in numbers[(sizes > 0) & (sizes < TINY_VALUE)][:1]:
            yield (
                f"{observations.element(column)} is below {TINY_VALUE:g}, too small for the network to notice: pass "
                "--normalise-observations"
            )
