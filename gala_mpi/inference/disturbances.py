"""What `eval --stress` puts between a player and its simulators: sensor noise, a late action, another gain. Local."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.spaces import Actions, Array, Observations, has_bounds
from gala_mpi.envs.steps import Step
from gala_mpi.inference.baselines import Baseline, Bools

# Keeps the sensors' noise apart from that of a random baseline, which has the same seed.
NOISE_STREAM = 1
OWN_END = "the episodes end by themselves"


@dataclass(frozen=True)
class Disturbance:
    """One condition of a stress test. Those of a `family` differ only in their strength.

    Attributes:
        noise: The deviation of white noise on each sensor, as a share of that sensor's own.
        delay: The periods by which actions arrive late. An episode's first action arrives at once, and is held.
        gain: The factor on an action's distance from 0, or from the middle of a range that does not hold 0.
        length: The factor on the episodes' length.
    """

    family: str
    label: str
    noise: float = 0.0
    delay: int = 0
    gain: float = 1.0
    length: int = 1


# The milder of a family comes first.
DISTURBANCES = (
    Disturbance("noise", "sensor noise of 10 %", noise=0.1),
    Disturbance("noise", "sensor noise of 30 %", noise=0.3),
    Disturbance("delay", "actions 1 period late", delay=1),
    Disturbance("delay", "actions 2 periods late", delay=2),
    Disturbance("weaker", "actuators at 80 %", gain=0.8),
    Disturbance("weaker", "actuators at 60 %", gain=0.6),
    Disturbance("stronger", "actuators at 125 %", gain=1.25),
    Disturbance("stronger", "actuators at 150 %", gain=1.5),
    Disturbance("length", "episodes twice as long", length=2),
)


def obstacle(disturbance: Disturbance, observations: Observations, actions: Actions, deviations: Array) -> str:
    """Why a disturbance has no meaning for these spaces; empty if it has one."""
    if disturbance.noise and not deviations.any():
        return "no real-valued sensor varied in the first episode"
    if disturbance.gain != 1 and actions.choices:
        return "the actions are discrete"
    if disturbance.delay and observations.inner is not None:
        return "the mask may forbid a late action"
    return ""


class Spread:
    """How far each number of an observation varies in one episode of the first simulator, which has `agents` rows."""

    def __init__(self, observations: Observations, agents: int) -> None:
        size = int(np.prod(observations.shape))
        self._agents = agents
        self._count = 0
        self._mean = np.zeros(size)
        self._squares = np.zeros(size)
        self._is_real = np.zeros(size, np.bool_)

    def note(self, step: Step) -> None:
        """Add the step's rows, by Welford's method. Those after the episode's end are left out."""
        if step.observations.dtype.kind != "f":
            return
        for row in np.flatnonzero((step.valid & ~step.over)[: self._agents]):
            values = step.observations[row].ravel().astype(np.float64)
            self._count += 1
            distance = values - self._mean
            self._mean += distance / self._count
            self._squares += distance * (values - self._mean)
            # Large numbers have no fraction, such as 100 bar in Pa as float32.
            has_no_room = np.spacing(np.abs(step.observations[row].ravel())) >= 1
            self._is_real |= (values != np.round(values)) | has_no_room

    def deviations(self) -> Array:
        """The standard deviations (size,). They are 0 for whole numbers, such as choices, masks and counters."""
        return np.where(self._is_real, np.sqrt(self._squares / max(self._count, 1)), 0.0)


class Disturbed(Baseline):
    """A `player` under a disturbance. It sees the noise, but is told nothing of what becomes of its actions."""

    def __init__(
        self,
        player: Baseline,
        disturbance: Disturbance,
        observations: Observations,
        actions: Actions,
        deviations: Array,
    ) -> None:
        self._player = player
        self._disturbance = disturbance
        self._bounds = observations.bounds
        self._space = actions.space
        self._noise = disturbance.noise * deviations

    def begin(self, seed: int, rows: range) -> None:
        self._player.begin(seed, rows)
        # A stream for each row: all players meet the same noise, however many episodes are played side by side.
        self._generators = [np.random.default_rng([seed, row, NOISE_STREAM]) for row in rows]
        self._is_new = np.ones(len(rows), np.bool_)
        self._on_their_way: list[Array] = []

    def act(self, observations: Array, where: Bools) -> Array:
        actions = self._player.act(self._noisy(observations) if self._disturbance.noise else observations, where)
        if self._disturbance.delay:
            actions = self._late(actions, where)
        return actions if self._disturbance.gain == 1 else self._amplified(actions)

    def forget(self, rows: Bools) -> None:
        self._player.forget(rows)
        self._is_new |= rows

    def _noisy(self, observations: Array) -> Array:
        values = observations.reshape(len(observations), -1)
        drawn = np.array([generator.standard_normal(len(self._noise)) for generator in self._generators])
        low, high = self._bounds
        # Noise takes no value out of its space. One that is outside already is not moved further.
        noisy = np.clip(values + self._noise * drawn, np.minimum(low, values), np.maximum(high, values))
        shown: Array = noisy.astype(observations.dtype).reshape(observations.shape)
        return shown

    def _late(self, actions: Array, where: Bools) -> Array:
        waiting = self._on_their_way or [actions.copy() for _ in range(self._disturbance.delay)]
        for earlier in waiting:
            earlier[self._is_new] = actions[self._is_new]
        self._is_new &= ~where
        self._on_their_way = [*waiting[1:], actions.copy()]
        return waiting[0]

    def _amplified(self, actions: Array) -> Array:
        """An actuator's bounds still hold."""
        box = self._space
        assert isinstance(box, spaces.Box)
        low, high = (np.where(has_bounds(box), bound, 0).astype(np.float64) for bound in (box.low, box.high))
        rest = np.where((low > 0) | (high < 0), (low + high) / 2, 0)
        amplified: Array = np.clip(rest + self._disturbance.gain * (actions - rest), box.low, box.high)
        return amplified.astype(box.dtype)
