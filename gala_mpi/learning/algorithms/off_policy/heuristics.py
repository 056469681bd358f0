"""The heuristics that all off-policy learners share, each with its reason and the value that switches it off.

docs/results/heuristics.md has their measured effects.
`benchmarks/learning/suite/ablations/sac.py` switches each of them off.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ReplayHeuristics:
    """Choices about the replay, its scales and the pace of learning. They are no settings: users have no flags."""

    uniform_share: float = 0.2
    """This share of the draws is uniform, so that critics remember early failures. The others favour recent
    transitions, which are closer to the present policy. Off: 1."""
    limits_prior_data: bool = True
    """Data of --replay-from fills at most half of a batch, so that it cannot drown the run's own. Off: False."""
    centres_values: bool = True
    """Critics learn a value's distance from the mean value, so an offset of the rewards costs no time. Off: False."""
    reward_deviation: float = 0.2
    """Rewards are scaled to this deviation, so that their sums stay near a new network's outputs. Off: 1."""
    rewards_to_judge_statistics: int = 64
    """After --init-from, the rewards that decide whether the inherited statistics fit. One often misleads. Off: 1."""
    mix_every: int = 8
    """The gradient steps between two mixes, since a mix costs about as much as a step. Off: 1."""
    share_every: int = 16
    """The gradient steps after which a learning rank takes in the others' transitions. Off: 1."""
    spare_time_share: float = 0.25
    """Beyond the floor of the replay ratio, a rank that steps its simulators itself learns for at most this share of
    their time. Off: 0."""
    most_credited_steps: int = 10_000
    """The most stored transitions that earn gradient steps before the first new one is collected. The limit keeps a
    large dataset from holding up the simulators. Off: 0.
    """


HEURISTICS = ReplayHeuristics()
