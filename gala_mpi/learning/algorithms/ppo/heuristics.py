"""What this PPO adds to the paper's. docs/results/heuristics.md gives the measured effect of each.

`PPOHeuristics` holds the constants that no flag sets, and the functions below apply them. The others are:

- settings, with their values in `config/presets/ppo.toml`;
- settings that depend on the spaces or the budget, in `train/settings/defaults.py`;
- shared with A2C or SAC: the scaling of learning rates in `algorithms/schedule.py`, and `policies/reward_centring.py`;
- the pace of mixes, in `train/control/pacing.py`.

`benchmarks/learning/suite/ablations/ppo.py` switches each of them off. This module does not import torch.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import torch

    from gala_mpi.settings import TrainConfig

# Added to the divisor of advantages, which may be zero.
LEAST_DEVIATION = 1e-8


@dataclass(frozen=True)
class PPOHeuristics:
    """The constants of PPO that no flag sets, each with its reason and the value that switches it off."""

    advantage_scale_rows: int = 512
    """Interleaved PPO divides advantages by their root mean square over about this many rows, or over its window. It
    does not centre them, because the mean of one rank's short trajectory is signal. Off: 0, which standardises a
    window.
    """
    shortest_sequence: int = 16
    """The fewest steps over which a recurrent core is unrolled, even if that leaves fewer minibatches. That saves time.
    Off: 1.
    """
    first_horizon: float = 10.0
    """The discount's warm-up begins at this horizon, in steps, so that quick effects are learned first. Off:
    --gamma-warmup 0."""
    longest_horizon: float = 1000.0
    """The warm-up aims at no longer a horizon than this, as that of a discount of 1 is infinite."""


HEURISTICS = PPOHeuristics()


def discount(config: TrainConfig, batch: int, progress: float) -> float:
    """Return the discount at this share of the budget, where one update of all ranks has `batch` steps.

    In its warm-up the horizon, 1 / (1 - gamma), grows geometrically.
    """
    learner = config.learner
    updates = round(progress * config.run.total_steps) / batch
    # A trained critic has the values of the full horizon.
    if updates >= learner.gamma_warmup or config.run.init_from:
        return learner.gamma
    growth = 1 / max(1 - learner.gamma, 1 / HEURISTICS.longest_horizon) / HEURISTICS.first_horizon
    horizon = HEURISTICS.first_horizon * math.pow(growth, updates / learner.gamma_warmup)
    return min(learner.gamma, 1 - 1 / horizon)


def sequences_per_trajectory(steps: int, simulators: int, minibatches: int) -> int:
    """Return into how many sequences each simulator's `steps` are cut, so that a recurrent core has `minibatches`."""
    needed = math.ceil(minibatches / simulators)
    return max(min(needed, steps // HEURISTICS.shortest_sequence), 1)


def standardised(advantages: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """Return the advantages with a mean of 0 and a standard deviation of 1 over the `valid` rows.

    One row alone stays as it is: less its own mean it would teach the policy nothing.
    """
    weights = valid / valid.sum().clamp(min=1)
    centred = advantages - (weights * advantages).sum()
    scaled = centred / ((weights * centred.square()).sum().sqrt() + LEAST_DEVIATION)
    return advantages.where(weights.amax() == 1, scaled)


class AdvantageScale:
    """The running root mean square of advantages, which a rank sees `epochs` times each."""

    def __init__(self, epochs: int) -> None:
        self._epochs = epochs
        self.sums = np.zeros(2)
        """The decayed sums of squared advantages and of their number. Checkpoints hold them."""

    def scaled(self, advantages: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
        """Take in the advantages (S, N) of a window, which are 0 where not `valid`, and return them scaled."""
        rows = int(valid.sum())
        if not HEURISTICS.advantage_scale_rows:
            return standardised(advantages, valid)
        self.sums *= 1 - min(rows / HEURISTICS.advantage_scale_rows, 1) / self._epochs
        self.sums += float(advantages.double().square().sum()), rows
        return advantages / (math.sqrt(self.sums[0] / max(self.sums[1], 1)) + LEAST_DEVIATION)
