"""The model-based learner's heuristics, each with its reason and the value that switches it off.

docs/results/heuristics.md has their effects. Costs are in deviations of the rewards.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ModelHeuristics:
    """Choices about the model, the imagined rollouts and caution. They are no settings: users have no flags."""

    flexibilities: tuple[float, ...] = (0.0, 0.5, 1.0)
    """Unseen steps choose among these shares of each network, since a network fits noise too. Off: (1.0,)."""
    evidence_memory: float = 0.8
    """A test keeps this share of its weight at each later one, since one short test often misleads. Off: 0."""
    most_differences: int = 4
    """The simple reward may have this many differences of sensors, as tracking a set point needs. Off: 0."""
    robust_passes: int = 5
    """Least squares are repeated so often with clipped residuals, so that jumps of a set point bend no fit. Off: 0."""
    relative_errors: float = 1.0
    """The reward's errors count in this power of a step's cost, so that a wild start hides no fine control. Off: 0."""
    fitted_steps: int = 6
    """The plant's network learns from this many steps of its own predictions, as rollouts will use it. Off: 1."""
    fits_per_step: int = 4
    """The networks take this many steps for one of the policy, which costs several times as much. Off: 1."""

    longest_horizon: int = 80
    """Rollouts have up to this many steps. Off: 1."""
    extrapolation: int = 2
    """They last up to this many times the longest real stretch, so that the next fall is in sight. Off: 1."""
    horizon_shrinkage: float = 5.0
    """The horizon is divided by 1 plus this many times the error of the sensors on unseen steps. Off: 0."""
    disturbance: float = 1.0
    """Rollouts get this share of the errors that the model made after their real start. So a policy learns not to
    amplify the sensors' noise. Off: 0."""
    error_limit: float = 2.0
    """Those errors are clipped at this many times their median, since no policy can foresee a jump. Off: infinite."""
    evenness: float = 1.0
    """A rollout's weight falls with this power of its cost, so that bad starts do not drown fine control. Off: 0."""

    effort: float = 1.0
    """The squared action costs this many times the error of imagined rewards on unseen steps. Off: 0."""
    roughness: float = 1.0
    """The same for the action's squared move. Off: 0."""
    straying: float = 1.0
    """The cost of each deviation by which sensors leave the data's range, where the model only guesses. Off: 0."""
    doomed_steps: int = 20
    """This many steps before a termination do not widen that range, since the model may miss its cause. Off: 0."""
    peril: float = 0.005
    """Where unusual states end episodes, they cost this share of that risk. It stops a slow drift, which ends an
    episode only beyond the horizon. Off: 0."""
    forgetting: float = 1.0
    """The weight decay of the policy's first layer, so that it drops what earlier models taught it. Off: 0."""
    saturation: float = 0.05
    """The cost of the squared excess of an action before its tanh, from which no gradient would return. Off: 0."""

    noise_correlation: float = 0.6
    """Exploration is correlated from step to step, since a slow plant averages white noise away. Off: 0."""
    last_noise_share: float = 0.25
    """Exploration falls to this share over the budget, so that late data shows the plant under control. Off: 1."""
    curiosity: float = 1.5
    """Yet it keeps a share of this many times the model's error on unseen steps, as a poor model needs data. Off: 0."""


HEURISTICS = ModelHeuristics()
