"""SAC for the registry."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from gala_mpi.config.policy import MLP
from gala_mpi.errors import ConfigError
from gala_mpi.learning.algorithms.off_policy.heuristics import batch_rows
from gala_mpi.learning.algorithms.spec import Spec

if TYPE_CHECKING:
    import torch

    from gala_mpi.config import LearnerConfig, TrainConfig
    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.algorithms.base import Algorithm, Context
    from gala_mpi.learning.policies.networks import Policy

INSTEAD = "or use PPO (--algorithm ppo)"


class SAC(Spec):
    """Off-policy, for bounded continuous actions, on CPUs."""

    family = preset = "sac"
    replays, gpus = True, False
    settings = (
        *("replay_ratio", "replay_ratio_max", "replay_batch", "replay_mb", "replay_from", "learning_starts"),
        *("cautious_steps", "return_steps", "tau", "target_entropy", "critic_hidden"),
    )
    ignores = (
        *(
            "gae_lambda",
            "entropy_weight",
            "entropy_weight_final",
            "value_weight",
            "normalise_rewards",
            "centre_rewards",
        ),
        *("learning_rate_warmup", "warmup_from_zero", "initial_value_gain", "initial_value_bias", "probability_floor"),
    )
    fewest_updates = usual_updates = 100

    def build(self, context: Context) -> Algorithm:
        from gala_mpi.learning.algorithms.off_policy.algorithm import SoftActorCritic

        return SoftActorCritic(context)

    def check(self, config: TrainConfig) -> None:
        policy, learner = config.policy, config.learner
        for name, wrong, why in (
            ("core", policy.core != "none", "has no recurrent policy; stack past observations in a --wrapper"),
            ("device", config.run.device == "cuda", "computes on CPUs; leave this out"),
            ("precision", learner.precision == "bfloat16", "computes in float32; leave this out"),
            ("parameter_noise", learner.parameter_noise, "explores by its entropy; leave this out"),
            ("scale_actions", not config.environment.scale_actions, "maps actions onto their bounds; leave this on"),
            (
                "network",
                policy.network not in ("auto", MLP) and ":" not in policy.network,
                "has no built-in convolutions; give your own network",
            ),
            ("hidden", min(policy.hidden) < 3, "normalises each layer; give it at least 3 units"),
            ("initial_log_std", not -5 < policy.initial_log_std < 1, "keeps it between -5 and 1; change it"),
        ):
            if wrong:
                raise ConfigError.because(name, f"SAC {why}, {INSTEAD}")

    def budget_fault(self, config: TrainConfig, fewest_steps: int) -> str | None:
        if 2 * (starts := config.learner.learning_starts) > config.run.total_steps and not config.run.replay_from:
            remedy = f"raise --total-steps to at least {max(2 * starts, fewest_steps)}"
            if config.run.total_steps >= fewest_steps:
                remedy += ", or lower --learning-starts"
            return f"nothing is learned in the first {starts:,} steps: {remedy}"
        return None

    def check_spaces(self, config: TrainConfig, observations: Observations, actions: Actions) -> None:
        from gymnasium.spaces import Box

        from gala_mpi.envs.spaces import has_bounds

        if not isinstance(actions.space, Box):
            fault = "needs continuous actions, but this environment's are discrete; choose another --env"
        elif not has_bounds(actions.space).all():
            fault = (
                f"needs bounded actions, but action {has_bounds(actions.space).argmin()} is not; give it real bounds"
            )
        elif config.policy.network == "auto" and any(part.sides for part in observations.parts):
            fault = "has no network for images; give --network mlp or your own"
        else:
            return
        raise ConfigError.because("algorithm", f"SAC {fault}, {INSTEAD}")

    def make_actor(
        self, config: TrainConfig, observations: Observations, actions: Actions, generator: torch.Generator
    ) -> Policy:
        from gala_mpi.learning.algorithms.sac.networks import make_actor

        self.check_spaces(config, observations, actions)
        return make_actor(config.policy, observations, actions, generator)

    def make_auxiliary(self, config: TrainConfig, actor: Policy, generator: torch.Generator) -> torch.nn.Module:
        from gala_mpi.learning.algorithms.sac.networks import Auxiliary

        return Auxiliary(config.policy, actor, generator)

    def statistics(self, config: LearnerConfig, actor: Policy) -> int:
        """Those of `Scales`."""
        return super().statistics(config, actor) + 3

    def interleaves(self, learner: Mapping[str, object]) -> bool:
        return True

    def describe(self, config: TrainConfig, ranks: int, rows: int) -> list[str]:
        floor, cap = config.learner.replay_ratio, config.learner.replay_ratio_max
        ratio = (
            f"{floor:g} to {cap:g}" if cap and cap > floor and config.exchange.exchange != "allreduce" else f"{floor:g}"
        )
        return [f"{ratio} gradient steps per step of the job", f"batches of {batch_rows(config, ranks):,} per rank"]
