"""An overhead crane is to bring a swinging load to rest over its target. `make demo` runs this:

    export PYTHONPATH=examples
    mpirun -n 2 gala-mpi train --env crane:Crane --algorithm model-based --total-steps 1000 --out runs/crane
    gala-mpi eval runs/crane --env crane:Crane --baseline zero --baseline crane:anti_sway

The action is the trolley's acceleration. Each step costs the load's distance from the target.
"""

from __future__ import annotations

import math
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.spaces import Box

Array = npt.NDArray[Any]

GRAVITY = 9.81
ROPE_M = 2.0
PERIOD_S = 0.1
SUBSTEPS = 4
EPISODE_STEPS = 50


class Crane(gymnasium.Env[Array, Array]):
    """It shows the load's offset from the target, the trolley's speed, the rope's angle and its rate, in SI units."""

    observation_space = Box(-np.inf, np.inf, (4,))
    action_space = Box(-2, 2, (1,))

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, dict[str, Any]]:
        super().reset(seed=seed)
        self._position = self.np_random.uniform(-2, 2)
        self._speed = 0.0
        self._angle = self.np_random.uniform(-0.2, 0.2)
        self._rate = 0.0
        self._steps = 0
        return self._observe(), {}

    def step(self, action: Array) -> tuple[Array, float, bool, bool, dict[str, Any]]:
        acceleration = float(action[0])
        step_s = PERIOD_S / SUBSTEPS
        for _ in range(SUBSTEPS):
            self._speed += step_s * acceleration
            self._position += step_s * self._speed
            self._rate -= step_s * (GRAVITY * math.sin(self._angle) + acceleration * math.cos(self._angle)) / ROPE_M
            self._angle += step_s * self._rate
        self._steps += 1
        observation = self._observe()
        return observation, -abs(float(observation[0])), False, self._steps == EPISODE_STEPS, {}

    def _observe(self) -> Array:
        offset = self._position + ROPE_M * math.sin(self._angle)
        return np.array([offset, self._speed, self._angle, self._rate], np.float32)


def anti_sway(observation: Array) -> Array:
    """A PD controller of the offset, with feedback of the swing. Its gains were tuned on this task."""
    gains = np.array([-5.8, -6.4, 24.0, -4.1])
    action: Array = np.clip([gains @ observation], -2, 2)
    return action
