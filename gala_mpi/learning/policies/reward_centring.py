"""--centre-rewards: the critic learns how values differ from their mean, and not the mean itself.

Subtracting the mean reward changes the problem if the policy decides when episodes end. So a constant b is taken
from every *value* instead: a reward loses (1 - gamma) b, or all of b if its step terminates the episode. This is
shaping with a constant potential, which leaves all advantages as they are. b makes the mean of the new rewards zero.

While all episodes have terminated at one length, the policy does not decide it. The last reward of an episode then
loses the mean of such rewards, and the others theirs. To a critic that cannot see the time, b would be noise.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.environments import Step
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.policies.running_statistics import RunningStatistics

# What is left of a constant reward is rounding below this share of it. Scaling must not blow that up.
ROUNDING = 1e-10


@dataclass(frozen=True)
class CentringHeuristics:
    """The heuristics of centred rewards, each with its reason and the value that switches it off.

    docs/results/heuristics.md gives their effects.
    """

    centres_fixed_lengths: bool = True
    """Episodes that all terminate at one length have the centring of their own that is described above. Off: False."""
    novelty: float = 0.04
    """While all rewards are equal, the policy would follow the critic's noise. Instead an observation earns this scaled
    reward for each standard deviation that it lies further from the mean. Off: 0.
    """
    optimism: float = 4.0
    """Where observations are not normalised, every value is lowered by this instead. The critic learns that only of
    the states that it sees, so the policy is drawn to others. Off: 0."""
    inherits_statistics: bool = True
    """After --init-from, the earlier statistics of rewards return if the first rewards fit them. A policy that never
    fails would else have only noise to learn from. Off: False."""


HEURISTICS = CentringHeuristics()


def fits(rewards: Array, count: float, mean: float, squares: float) -> bool:
    """Return whether some rewards have about the unit and the offset of earlier ones.

    Args:
        rewards: The new rewards.
        count: The number of the earlier ones.
        mean: Their mean.
        squares: The sum of their squared distances from the mean.
    """
    if not HEURISTICS.inherits_statistics:
        return False
    deviation = np.sqrt(squares / max(count, 1))
    near = abs(rewards.mean() - mean) <= 3 * deviation + 1e-6 * abs(mean)
    return bool(near and np.abs(rewards).max() >= np.hypot(mean, deviation) / 10)


class RewardCentring:
    """Keeps statistics in `moments` (3, 4), which an exchange may change too.

    They are of each step's reward and termination, and of each episode's length and last reward.
    """

    def __init__(self, moments: npt.NDArray[np.float64], gamma: float, simulators: int) -> None:
        self._of_episodes = moments[:, 2:]
        self._steps = RunningStatistics(moments[:, :2])
        self._episodes = RunningStatistics(self._of_episodes)
        self._gamma = gamma
        self.lengths = np.zeros(simulators)
        """Steps of each simulator's episode so far."""

    def count(self, step: Step, rows: slice) -> None:
        """Note a step of these simulators. An episode that ends in a row that is not valid has broken off.

        One that is truncated, or outlasts those that have terminated, counts with a length of 0, and so as different.
        """
        lengths = self.lengths[rows]
        over = step.terminated | step.truncated
        lengths += step.valid
        if over.any():
            if len(ended := np.column_stack((lengths * step.terminated, step.rewards))[over & step.valid]):
                self._episodes.update(ended)
            lengths[over] = 0
        if (length := self._fixed_length()) and lengths.max() >= length:
            self._episodes.update(np.zeros((1, 2)))

    def restart(self) -> None:
        """Forget the statistics of rewards, which outliers have spoiled."""
        self._steps.restart([0])
        self._episodes.restart([1])

    def _fixed_length(self) -> int:
        """Return the length at which all episodes have terminated, or 0 if there is none."""
        if not HEURISTICS.centres_fixed_lengths:
            return 0
        episodes, length, squares = self._of_episodes[:, 0].tolist()
        return round(length) if squares < episodes * (ROUNDING * length) ** 2 else 0

    def centred(self, rewards: Array, terminated: Array, counted: Array | None = None) -> Array:
        """Count the `counted` rows of a step, and return its centred rewards (N,) in float64."""
        rows = np.empty((len(rewards), 2))
        rows[:, 0] = rewards
        rows[:, 1] = terminated
        if len(counted_rows := rows if counted is None else rows[counted]):
            self._steps.update(counted_rows)
        reward, ending = self._steps.mean.tolist()
        if length := self._fixed_length():
            episodes, last, _ = self._of_episodes[:, 1].tolist()
            others = (reward - ending * last) / (1 - ending) if length > 1 and ending < 1 else last
            # The very first end may be a rare success, which its own mean would erase.
            centred: Array = rows[:, 0] - np.where(terminated, others if episodes == 1 else last, others)
        else:
            # Without discount or termination, values have no mean.
            value = reward / lost if (lost := 1 - self._gamma + self._gamma * ending) > 0 else 0.0
            centred = rows[:, 0] - np.where(terminated, value, (1 - self._gamma) * value)
        centred[np.abs(centred) < ROUNDING * abs(reward)] = 0
        return centred

    def exploring(self, terminated: Array, observations: Array) -> Array:
        """Return scaled rewards (N,) for as long as all centred ones were zero, as before a first success.

        `observations` (N, n) are normalised, and may be empty.
        """
        if observations.size:
            bonus: Array = HEURISTICS.novelty * (np.sqrt(np.square(observations).mean(1)) - 1)
            return bonus
        return (-HEURISTICS.optimism * np.where(terminated, 1, 1 - self._gamma)).astype(np.float32)
