"""--disturb: each episode of training draws sensor noise, a delay and a gain (domain randomisation).

To the learner, the disturbances are a part of the environment. Its transitions, its history and a base controller have
the noisy observations and the actions that were asked for, as a deployed controller would. The draws reach up to the
milder strength of each family of the stress test, so the stronger ones stay unseen.
"""

from __future__ import annotations

import math
from collections.abc import Container
from typing import NamedTuple

import numpy as np

from gala_mpi.control.disturbances import (
    LATE,
    NOISY,
    STREAM,
    STRONGER,
    WEAKER,
    Actuators,
    Disturbance,
    Spread,
    unsupported_reason,
    with_noise,
)
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.errors import ConfigError
from gala_mpi.settings import TrainConfig

# The noise is scaled by this number of recent episodes. Those of a poor early policy vary far more than later ones.
RECENT_EPISODES = 10
DRAWN = {
    NOISY: f"sensor noise of up to {100 * NOISY.noise:g} %",
    LATE: f"a delay of 0 or {LATE.delay} period",
    WEAKER: f"an actuator gain of {100 * WEAKER.gain:g} to {100 * STRONGER.gain:g} %",
}


class Strengths(NamedTuple):
    """The `noise`, `delays` and `gains` (n,) of n episodes, each as a `Disturbance` has it."""

    noise: Array
    delays: Array
    gains: Array


def draw_strengths(generator: np.random.Generator, count: int, possible: Container[Disturbance] = DRAWN) -> Strengths:
    """Draw for `count` episodes, real or imagined. There is a delay and a gain only if they are `possible`."""
    noise = generator.uniform(0, NOISY.noise, count)
    delays = np.zeros(count, np.int64)
    gains = np.ones(count)
    if LATE in possible:
        delays = generator.integers(LATE.delay, size=count, endpoint=True)
    if WEAKER in possible:
        gains = np.exp(generator.uniform(math.log(WEAKER.gain), math.log(STRONGER.gain), count))
    return Strengths(noise, delays, gains)


def check_disturbable(simulators: Simulators) -> None:
    """Raise ConfigError if --disturb can do nothing to these simulators."""
    reasons = [unsupported_reason(one, simulators.observations, simulators.actions) for one in DRAWN]
    if all(reasons):
        raise ConfigError.because("disturb", f"nothing can be disturbed: {'; '.join(reasons)}; leave it out")


def disturbance_lines(config: TrainConfig, simulators: Simulators) -> list[str]:
    """Describe the disturbances of training, for the start of a run."""
    if not config.environment.disturb:
        return []
    drawn = [
        text for one, text in DRAWN.items() if not unsupported_reason(one, simulators.observations, simulators.actions)
    ]
    if config.imagines_disturbances:
        return [f"disturbances: each imagined rollout draws {', '.join(drawn)}; real episodes have none"]
    return [f"disturbances: each episode draws {', '.join(drawn)}; evaluations have none"]


class GroupDisturbances:
    """The disturbances of one group of simulators. All agents of a simulator get the same strengths."""

    def __init__(self, simulators: Simulators, number: int, seed: int) -> None:
        rows = simulators.rows(number)
        count = rows.stop - rows.start
        self._agents = simulators.agents
        self._first_row = rows.start
        self._bounds = simulators.observations.bounds
        self._size = math.prod(simulators.observations.shape)
        self._possible = [
            one for one in DRAWN if not unsupported_reason(one, simulators.observations, simulators.actions)
        ]
        self._generator = np.random.default_rng([seed, number, STREAM])
        self._noise = np.zeros((count, 1))
        self.actuators = Actuators(simulators.actions, count, LATE.delay)
        self._spread = Spread(self._size)
        self._episodes = 0
        # None until RECENT_EPISODES have ended. Until then the steps so far give the scale.
        self._deviations: Array | None = None
        for row in range(0, count, self._agents):
            self._draw(row)

    def follow(self, step: Step) -> None:
        """Add noise to what the step shows, and draw anew for the episodes that begin."""
        has_noise = NOISY in self._possible
        if has_noise:
            self._spread.note(step.observations[step.valid & ~step.over])
        if has_noise and (step.terminated | step.truncated).any():
            step.finals = self._noisy(step.last_observations())
            if step.final_observations is not None:
                step.final_observations = step.finals[step.truncated]
        self.actuators.forget(step.over)
        for episode in step.episodes:
            self._draw(episode.env_index * self._agents - self._first_row)
        self._episodes += len(step.episodes)
        if self._episodes >= RECENT_EPISODES:
            self._deviations = self._spread.deviations()
            self._spread = Spread(self._size)
            self._episodes = 0
        if has_noise:
            step.observations = self._noisy(step.observations)

    def _draw(self, first_row: int) -> None:
        rows = slice(first_row, first_row + self._agents)
        strengths = draw_strengths(self._generator, 1, self._possible)
        self._noise[rows] = strengths.noise
        self.actuators.delays[rows] = strengths.delays
        self.actuators.gains[rows] = strengths.gains

    def _noisy(self, observations: Array) -> Array:
        deviations = self._spread.deviations() if self._deviations is None else self._deviations
        drawn = self._generator.standard_normal((len(observations), self._size))
        return with_noise(observations, self._noise * deviations * drawn, self._bounds)
