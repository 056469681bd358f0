"""SAC's batch on a number of ranks, its number of gradient steps, and what changes as transitions come in. Local."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from gala_mpi.config import TrainConfig

# The kernel takes as long for fewer.
FEWEST_ROWS = 32
FIRST_HORIZON, LONGEST_HORIZON = 20, 1000
FIRST_ENTROPY, FIRST_PENALTY = 0.0, 10.0
# The penalty biases the policy, so it is gone after this share of even a small budget.
PENALISED_SHARE = 0.8
# With fewer components, the effect of an action shows in proportionally fewer transitions.
MANY_COMPONENTS = 6
ONE_STEP_SHARE = 0.6


def batch_rows(config: TrainConfig, ranks: int) -> int:
    """Of one rank's gradient step."""
    batch = config.learner.replay_batch
    return min(batch, FEWEST_ROWS * math.ceil(batch / config.sharing(ranks) / FEWEST_ROWS))


class Scheduled(NamedTuple):
    """Present values. The penalty draws the mean action to the middle of its range, in units of the temperature."""

    gamma: float
    target_entropy: float
    action_penalty: float


def _outgrown(config: TrainConfig, transitions: float) -> float:
    """The share of the cautious steps that is over. A trained critic needs none."""
    steps = config.learner.cautious_steps
    return 1.0 if transitions >= steps or config.run.init_from else transitions / steps


def one_step_share(config: TrainConfig, transitions: float, components: int, terminates: bool) -> float:
    """The share of targets with a single reward.

    A longer return holds the noise of later actions, which a critic learns by heart. But it tells of a termination
    sooner, and once there are enough transitions that weighs more. With many `components` it always does.
    """
    if terminates and components >= MANY_COMPONENTS:
        return 0.0
    return ONE_STEP_SHARE * (1 - terminates * _outgrown(config, transitions))


def scheduled_for(config: TrainConfig, progress: float, transitions: float, components: int) -> Scheduled:
    """A critic with few transitions supports only a short horizon and a cautious actor. `components`: of an action."""
    learner, done = config.learner, _outgrown(config, transitions * max(MANY_COMPONENTS / components, 1))
    if done == 1:
        return Scheduled(learner.gamma, learner.target_entropy, 0.0)
    horizon = FIRST_HORIZON ** (1 - done) / max(1 - learner.gamma, 1 / LONGEST_HORIZON) ** done
    entropy = max(FIRST_ENTROPY * (1 - done) + learner.target_entropy * done, learner.target_entropy)
    penalty = FIRST_PENALTY * max(1 - max(done, progress / PENALISED_SHARE), 0)
    return Scheduled(min(learner.gamma, 1 - 1 / horizon), entropy, penalty)


@dataclass
class Quota:
    """How many gradient steps a rank must have taken since its start, and how many it may.

    The floor goes by its own steps times the ranks, so a slow learner slows down its own simulators, and nobody else's.
    The cap goes by the transitions that have reached it, if those are more.
    """

    floor: float
    cap: float
    estimated: float = 0.0
    received: int = 0

    @property
    def must(self) -> int:
        return int(self.floor * self.estimated)

    @property
    def may(self) -> int:
        return int(self.cap * max(self.estimated, self.received)) if self.cap > self.floor else self.must
