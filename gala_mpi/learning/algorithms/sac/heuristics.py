"""Where our SAC departs from the paper's: each heuristic, its reason, and the value that switches it off.

docs/results/heuristics.md has their measured effects, and `off_policy.heuristics` those of the replay.
`benchmarks/learning/suite/ablations/sac.py` switches each of them off.

A return of several steps has the entropy bonus only at its end.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from gala_mpi.settings import TrainConfig

# The discount's warm-up ends at this horizon, in steps, if that of --gamma is longer.
LONGEST_HORIZON = 1000


@dataclass(frozen=True)
class SACHeuristics:
    """Choices about SAC's networks, losses and schedules. They are no settings: users have no flags for them."""

    layer_norms: bool = True
    """A layer norm before each activation bounds the values of unseen actions (Ball et al. 2023, arXiv:2302.02948).
    Off: False, which the kernel does not serve."""
    first_bias_deviation: float = 1.5
    """The first layer's biases are random. Without them its layer norm would hide the size of the inputs. Off: 0."""
    output_gain: float = 0.01
    """The last layer's weights start small, so the first actions are centred and the first values equal. Off: 1."""

    initial_temperature: float = 0.05
    """The entropy bonus starts below the scaled rewards, since a short run cannot wait for it to fall. Off: 1."""
    temperature_rate: float = 0.005
    """The temperature learns faster than the networks, to follow the target entropy in a short run. Off: 0.001."""
    temperature_momentum: float = 0.5
    """Adam's first beta for the temperature is low, so that it does not overshoot. Off: 0.9."""
    log_temperature_bounds: tuple[float, float] = (-12.0, 5.0)
    """The temperature stays finite, and can come back, where the target entropy is out of reach. Off: infinite."""

    actor_every: int = 2
    """The steps of the critics for one of the actor, the temperature and the target networks. Two save a third of the
    time (Fujimoto et al. 2018, arXiv:1802.09477). Off: 1.
    """
    target_pessimism: float = 0.3
    """Targets lie this share of the way from the critics' mean to their minimum. The minimum itself underestimates
    whatever is seldom tried. Off: 1."""
    actor_pessimism: float = 0.0
    """The actor maximises the critics' mean, which is smoother than their minimum. Off: 1."""
    centres_entropy_bonus: bool = True
    """The targets' entropy bonus is zero at the target entropy, so it pays neither to end an episode nor to drag it
    out. Off: False."""

    first_horizon: float | None = 20
    """Over --cautious-steps the horizon, 1 / (1 - discount), grows from this number of steps. A critic with few
    transitions supports only a short one. Off: None.
    """
    first_target_entropy: float | None = 0.0
    """Over --cautious-steps the target entropy falls from this value, so the first data is varied. Off: None."""
    first_action_penalty: float = 10.0
    """Over --cautious-steps a pull of the mean action to the middle of its range fades from this weight, in units of
    the temperature. It keeps the actor from exploiting the errors of a young critic. Off: 0."""
    penalised_budget_share: float = 0.8
    """That pull biases the policy, so it is gone after this share of even a small budget. Off: infinite."""

    one_step_share: float = 0.6
    """This share of the targets sums one reward, and the others --return-steps. A longer return holds the noise of
    later actions, which a critic learns by heart. Off: 0."""


HEURISTICS = SACHeuristics()


class Caution(NamedTuple):
    """The present values of what changes over --cautious-steps. `target_entropy` is that of one action dimension."""

    gamma: float
    target_entropy: float
    action_penalty: float


def caution(config: TrainConfig, progress: float, transitions: float) -> Caution:
    """Return the schedules' values at this share of the budget, given the job's number of `transitions`."""
    learner = config.learner
    elapsed = _elapsed_caution(config, transitions)
    if elapsed == 1:
        return Caution(learner.gamma, learner.target_entropy, 0.0)
    return Caution(
        gamma=_discount(learner.gamma, elapsed),
        target_entropy=_target_entropy(learner.target_entropy, elapsed),
        action_penalty=_action_penalty(progress, elapsed),
    )


def _elapsed_caution(config: TrainConfig, transitions: float) -> float:
    """Return the share of --cautious-steps that is over. A trained critic needs none of them."""
    steps = config.learner.cautious_steps
    if transitions >= steps or config.run.init_from:
        return 1.0
    return transitions / steps


def _discount(final: float, elapsed: float) -> float:
    if HEURISTICS.first_horizon is None:
        return final
    horizon: float = HEURISTICS.first_horizon ** (1 - elapsed) / max(1 - final, 1 / LONGEST_HORIZON) ** elapsed
    return min(final, 1 - 1 / horizon)


def _target_entropy(final: float, elapsed: float) -> float:
    if HEURISTICS.first_target_entropy is None:
        return final
    return max(HEURISTICS.first_target_entropy * (1 - elapsed) + final * elapsed, final)


def _action_penalty(progress: float, elapsed: float) -> float:
    faded = max(elapsed, progress / HEURISTICS.penalised_budget_share)
    return HEURISTICS.first_action_penalty * max(1 - faded, 0)
