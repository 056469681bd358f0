"""SAC for the registry."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from gala_mpi.learning.algorithms.off_policy.spec import OffPolicy
from gala_mpi.settings.policy import MLP

if TYPE_CHECKING:
    import torch

    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.algorithms.base import Context
    from gala_mpi.learning.algorithms.off_policy.learner import OffPolicyLearner
    from gala_mpi.learning.algorithms.off_policy.replay import Replay
    from gala_mpi.learning.algorithms.off_policy.scales import Scales
    from gala_mpi.learning.algorithms.spec import IdleSettings
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.settings import PolicyConfig, TrainConfig


class SAC(OffPolicy):
    """A stochastic actor, two critics with target networks, and a learned temperature."""

    family = "sac"
    settings = (*OffPolicy.settings, "cautious_steps", "return_steps", "tau", "target_entropy", "critic_hidden")
    # The temperature always has Adam, with a momentum of its own.
    adam_settings = ("adam_beta1",)

    def make_learner(self, context: Context, replay: Replay, scales: Scales) -> OffPolicyLearner:
        from gala_mpi.learning.algorithms.sac.learner import SACLearner

        return SACLearner(context, replay, scales)

    def make_actor(
        self, config: TrainConfig, observations: Observations, actions: Actions, generator: torch.Generator
    ) -> Policy:
        from gala_mpi.learning.algorithms.sac.networks import make_actor

        self.check_spaces(config, observations, actions)
        return make_actor(config.policy, observations, actions, generator)

    def make_auxiliary(self, config: TrainConfig, actor: Policy, generator: torch.Generator) -> torch.nn.Module:
        from gala_mpi.learning.algorithms.sac.networks import Auxiliary

        return Auxiliary(config.policy, actor, generator)

    def hidden_widths(self, policy: PolicyConfig) -> tuple[int, ...]:
        """They follow a user's network too."""
        return policy.hidden

    def check(self, config: TrainConfig) -> None:
        super().check(config)
        policy = config.policy
        if policy.network not in ("auto", MLP) and ":" not in policy.network:
            raise self.refusal("network", "has no built-in convolutions; give your own network")
        if min(policy.hidden) < 3:
            raise self.refusal("hidden", "normalises each layer; give it at least 3 units")
        if not -5 < policy.initial_log_std < 1:
            raise self.refusal("initial_log_std", "keeps it between -5 and 1; change it")

    def check_spaces(self, config: TrainConfig, observations: Observations, actions: Actions) -> None:
        super().check_spaces(config, observations, actions)
        if config.policy.network == "auto" and any(part.sides for part in observations.parts):
            raise self.refusal("algorithm", "has no network for images; give --network mlp or your own")

    def idle_settings(self, config: TrainConfig, ranks: int) -> Iterator[IdleSettings]:
        yield from super().idle_settings(config, ranks)
        if config.run.init_from:
            yield ("cautious_steps",), "the critic of --init-from is trained"

    def remedies_for_decline(self, config: TrainConfig) -> list[str]:
        return ["--return-steps 10 if actions take effect late", "--algorithm ppo"]
