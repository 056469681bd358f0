"""A player under one of the disturbances of `eval --stress`. Local."""

from __future__ import annotations

import numpy as np

from gala_mpi.control.disturbances import STREAM, Actuators, Disturbance, with_noise
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.evaluation.baselines import Baseline, Bools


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
        self._actions = actions
        self._noise = disturbance.noise * deviations

    def begin(self, seed: int, rows: range) -> None:
        self._player.begin(seed, rows)
        # A stream for each row: all players meet the same noise, however many episodes are played side by side.
        self._generators = [np.random.default_rng([seed, row, STREAM]) for row in rows]
        self._actuators = Actuators(self._actions, len(rows), self._disturbance.delay)
        self._actuators.delays[:] = self._disturbance.delay
        self._actuators.gains[:] = self._disturbance.gain

    def act(self, observations: Array, where: Bools) -> Array:
        if self._disturbance.noise:
            drawn = np.array([generator.standard_normal(len(self._noise)) for generator in self._generators])
            observations = with_noise(observations, self._noise * drawn, self._bounds)
        return self._actuators.arriving(self._player.act(observations, where), where)

    def forget(self, rows: Bools) -> None:
        self._player.forget(rows)
        self._actuators.forget(rows)
