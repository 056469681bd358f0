"""PPO for the registry."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError
from gala_mpi.learning.algorithms.on_policy.spec import ActorCritic
from gala_mpi.learning.algorithms.ppo.heuristics import clip_factor, discount

if TYPE_CHECKING:
    from gala_mpi.learning.algorithms.base import Algorithm, Context
    from gala_mpi.settings import LearnerConfig, TrainConfig


class PPO(ActorCritic):
    """Epochs of minibatches: after each rollout, or with --interleave on a sliding window."""

    preset = "ppo"
    settings = (
        "epochs",
        "minibatches",
        "clip_range",
        "clip_range_final",
        "target_divergence",
        "interleave",
        "clip_range_scaling",
        "kl_penalty",
        "action_penalty",
        "gamma_warmup",
        "relay_gradients",
    )
    # Advantages of shorter rollouts would rest on the critic alone.
    shortest_rollout = 32
    fewest_updates = 25
    usual_updates = 200

    def build(self, context: Context) -> Algorithm:
        from gala_mpi.learning.algorithms.on_policy.algorithm import OnPolicy
        from gala_mpi.learning.algorithms.ppo.interleaved import InterleavedLearner
        from gala_mpi.learning.algorithms.ppo.learner import ClassicLearner

        config = context.config
        controls = context.controls
        ranks = context.ranks

        def factor() -> float:
            return clip_factor(config, controls.share() * ranks)

        common = context.model.flat, config.learner, context.rate, controls, context.stopwatch
        if config.learner.interleave:
            batch = ranks * context.simulators.count * config.learner.rollout_steps
            mixes = config.interleaves(ranks)
            gamma = partial(discount, config, batch)
            return OnPolicy(context, InterleavedLearner(*common, clip_factor=factor, mixes=mixes, discount=gamma))
        return OnPolicy(context, ClassicLearner(*common, clip_factor=factor))

    def check(self, config: TrainConfig) -> None:
        """Classic PPO must be able to split a rank's rollout."""
        parts = config.learner.minibatches
        simulators = config.environment.simulators
        if config.learner.interleave:
            return
        if config.policy.core != "none" and parts > simulators:
            allowed = f"at most the simulators of a rank, {simulators}: with --core a minibatch holds whole sequences"
            raise ConfigError("minibatches", parts, allowed)
        # The advantage of a single step, standardised, is zero.
        steps = config.learner.rollout_steps * simulators
        if 2 * parts > steps:
            allowed = f"at most {steps // 2}, as a rollout has {steps} steps (--rollout-steps x --simulators)"
            raise ConfigError("minibatches", parts, f"{allowed} and each minibatch needs two")

    def fewest_simulators(self, config: TrainConfig) -> float:
        """What fills the minibatches of classic PPO: a whole sequence each, or two steps."""
        learner = config.learner
        if learner.interleave:
            return 1
        sequences = 1 if config.policy.core == "none" else learner.minibatches
        return sequences if learner.batch_steps else max(sequences, 2 * learner.minibatches / learner.rollout_steps)

    def interleaves(self, learner: Mapping[str, object]) -> bool:
        return learner.get("interleave") is True

    def mixes(self, config: LearnerConfig) -> int:
        return max(config.rollout_steps, config.epochs * config.minibatches)

    def describe(self, config: TrainConfig, ranks: int, rows: int) -> list[str]:
        learner = config.learner
        parts = [f"clip range {learner.clip_range * clip_factor(config, ranks):.2g}"]
        if learner.kl_penalty:
            parts.append(f"KL penalty {learner.kl_penalty:g}")
        parts.append(f"{learner.epochs} epochs")
        parts.append(f"minibatches of {max(rows // learner.minibatches, 1):,} per rank")
        return parts
