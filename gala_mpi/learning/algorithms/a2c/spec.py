"""A2C for the registry."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gala_mpi.learning.algorithms.on_policy.spec import ActorCritic

if TYPE_CHECKING:
    from gala_mpi.learning.algorithms.base import Algorithm, Context
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.settings import LearnerConfig


class A2C(ActorCritic):
    """One optimiser step for each rollout."""

    preset = "a2c"
    shortest_rollout = 5
    fewest_updates = 250
    usual_updates = 10_000

    def build(self, context: Context) -> Algorithm:
        from gala_mpi.learning.algorithms.a2c.learner import A2CLearner
        from gala_mpi.learning.algorithms.on_policy.algorithm import OnPolicy
        from gala_mpi.learning.pixels.gradient_centring import Centring, rollout_weight

        config = context.config
        model = context.model
        centring = None
        if config.learner.centre_gradients:
            centring = Centring(model.actor, context.statistics, rollout_weight(config, context.ranks))
        learner = A2CLearner(
            model.flat, config.learner, context.rate, context.controls, context.stopwatch, centring=centring
        )
        # The fused kernels keep no inputs of layers.
        return OnPolicy(context, learner, may_fuse=centring is None)

    def statistics(self, config: LearnerConfig, actor: Policy) -> int:
        from gala_mpi.learning.pixels.gradient_centring import means_of

        return means_of(config, actor)
