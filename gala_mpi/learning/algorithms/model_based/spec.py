"""The model-based learner for the registry."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError
from gala_mpi.learning.algorithms.off_policy.pace import replay_ratios
from gala_mpi.learning.algorithms.off_policy.spec import OffPolicy
from gala_mpi.settings.policy import MLP

if TYPE_CHECKING:
    import torch

    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.algorithms.base import Context
    from gala_mpi.learning.algorithms.off_policy.learner import OffPolicyLearner
    from gala_mpi.learning.algorithms.off_policy.replay import Replay
    from gala_mpi.learning.algorithms.off_policy.scales import Scales
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.settings import EnvironmentConfig, TrainConfig

# The time of a least-squares fit grows with the cube of this.
MOST_INPUTS = 2000


class ModelBased(OffPolicy):
    """A deterministic actor, which each rank improves inside a model of its own. There is no critic."""

    family = "model-based"
    preset = "model-based"
    settings = tuple(name for name in OffPolicy.settings if name != "replay_batch")
    inherited_transitions = 10_000
    ignores = (*OffPolicy.ignores, "critic_rate_factor")

    def make_learner(self, context: Context, replay: Replay, scales: Scales) -> OffPolicyLearner:
        from gala_mpi.learning.algorithms.model_based.learner import ModelBasedLearner

        return ModelBasedLearner(context, replay, scales)

    def make_actor(
        self, config: TrainConfig, observations: Observations, actions: Actions, generator: torch.Generator
    ) -> Policy:
        from gala_mpi.learning.algorithms.model_based.networks import make_actor

        self.check_spaces(config, observations, actions)
        return make_actor(config.policy, observations, actions, generator)

    def refusal(self, setting: str, fault: str) -> ConfigError:
        return ConfigError.because(setting, f"the model-based learner {fault}, or use PPO (--algorithm ppo)")

    def check(self, config: TrainConfig) -> None:
        super().check(config)
        if config.policy.network not in ("auto", MLP):
            raise self.refusal("network", "has only dense layers; leave this out")
        if not -5 < config.policy.initial_log_std < 1:
            raise self.refusal("initial_log_std", "keeps it between -5 and 1; change it")

    def check_spaces(self, config: TrainConfig, observations: Observations, actions: Actions) -> None:
        super().check_spaces(config, observations, actions)
        if any(part.sides for part in observations.parts):
            raise self.refusal("algorithm", "cannot predict images; observe a vector of sensors")
        if (inputs := sum(part.size for part in observations.parts)) > MOST_INPUTS:
            fault = f"takes at most {MOST_INPUTS:,} inputs, not {inputs:,}; give fewer sensors or a shorter --history"
            raise self.refusal("algorithm", fault)

    def imagines_disturbances(self, environment: EnvironmentConfig) -> bool:
        """Not behind a base controller or a rate limit: the model has neither, and so lacks the actuators' action."""
        return not (environment.base_controller or environment.max_action_change)

    def remedies_for_decline(self, config: TrainConfig) -> list[str]:
        return ["a longer --history if actions take effect late", "--algorithm sac"]

    def describe(self, config: TrainConfig, ranks: int, rows: int) -> list[str]:
        floor, cap = replay_ratios(config)
        ratio = f"{floor:g} to {cap:g}" if cap > floor else f"{floor:g}"
        return [f"{ratio} gradient steps per step of the job", "a model on each rank"]

    def first_lines(self, config: TrainConfig) -> list[str]:
        from gala_mpi.envs.kinds.registry import kind_of

        known = kind_of(config.as_played().environment).known_reward()
        if known is None:
            return ["reward: learned from the observations and actions"]
        if not known.obstacle:
            return ["reward: by the task's formula, while that reproduces the stored rewards"]
        how = "learned" if known.term is None else "partly by the task's formula, and partly learned"
        return [f"reward: {how}; for the whole formula to be used, {known.obstacle}"]
