"""--centre-rewards: the critic learns how values differ from their mean, and not the mean itself. Local.

Subtracting the mean reward would change the task where the policy decides when episodes end. So a constant b is taken
from every *value* instead: a reward loses (1 - gamma) b, or all of b if its step terminates the episode. This is
shaping with a constant potential, which leaves all advantages as they are. b makes the mean of the new rewards zero.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from gala_mpi import _native

Array = npt.NDArray[Any]
# What is left of a constant reward is rounding below this share of it. Scaling must not blow that up.
ROUNDING = 1e-10
# How much better than the known states an unknown one looks, until rewards tell states apart. In scaled units.
OPTIMISM = 4.0


def fits(rewards: Array, count: float, mean: float, squares: float) -> bool:
    """Whether some rewards have about the unit and the offset of those with these moments."""
    deviation = np.sqrt(squares / max(count, 1))
    near = abs(rewards.mean() - mean) <= 3 * deviation + 1e-6 * abs(mean)
    return bool(near and np.abs(rewards).max() >= np.hypot(mean, deviation) / 10)


class RewardCentring:
    """Keeps the statistics of rewards and of terminations in `moments` (3, 2), which an exchange may change too."""

    def __init__(self, moments: npt.NDArray[np.float64], gamma: float) -> None:
        (self._count, self._mean, self._squares), self._gamma = moments, gamma

    def centred(self, rewards: Array, terminated: Array, counted: Array | None = None) -> Array:
        """The rewards (N,) of a step, in float64, after its `counted` rows have entered the statistics."""
        rows = np.empty((len(rewards), 2))
        rows[:, 0], rows[:, 1] = rewards, terminated
        if len(taken := rows if counted is None else rows[counted]):
            _native.update_moments(taken, self._count, self._mean, self._squares)
        reward, ending = self._mean.tolist()
        # Without discount or termination, values have no mean.
        value = reward / lost if (lost := 1 - self._gamma + self._gamma * ending) > 0 else 0.0
        found: Array = rows[:, 0] - np.where(terminated, value, (1 - self._gamma) * value)
        found[np.abs(found) < ROUNDING * abs(reward)] = 0
        return found

    def exploring(self, terminated: Array) -> Array:
        """Scaled rewards (N,) for as long as all centred ones were zero, as before a sparse task's first success.

        The policy would follow the critic's noise. This lowers every value alike, but the critic learns that only of
        the states that it sees, so the policy is drawn to others.
        """
        return (-OPTIMISM * np.where(terminated, 1, 1 - self._gamma)).astype(np.float32)
