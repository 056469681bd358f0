"""What the specs of A2C and PPO share: their tensors, and the choice between their presets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from gala_mpi.config import TrainConfig
from gala_mpi.config.policy import MLP
from gala_mpi.learning.algorithms.spec import IdleSettings, Spec

IMPLY_A2C = {"centre_gradients", "rmsprop_alpha", "rmsprop_epsilon"}


class ActorCritic(Spec):
    """The value is an output of the policy, so it is exported too."""

    family = "actor-critic"
    preset = "ppo"

    def default_preset(self, given: Mapping[str, Any]) -> str:
        """The preset for the `given` settings: ppo, unless the environment has its own, or they ask for A2C."""
        # It imports the simulators, which the analysis does without.
        from gala_mpi.envs.kinds.registry import kind_named_by

        tuned = kind_named_by(given).tuned_presets
        algorithm = given.get("algorithm")
        network = given.get("network", "auto")
        of_a2c = algorithm == "a2c" or given.get("optimiser", "adam") != "adam" or given.keys() & IMPLY_A2C
        if not (of_a2c or tuned):
            return self.preset
        plain = network != "impala" and ":" not in network and given.get("core", "none") == "none"
        return "atari" if "atari" in tuned and plain and algorithm in (None, "a2c") else "gala-atari"

    def idle_settings(self, config: TrainConfig, ranks: int) -> Iterator[IdleSettings]:
        if not config.learner.learning_rate_warmup:
            yield ("warmup_from_zero",), "--learning-rate-warmup is 0"
        if config.policy.core != "none" or config.policy.network not in ("auto", MLP):
            yield ("critic_rate_factor", "initial_value_bias"), "actor and critic share their layers"
        if not config.learner.interleave:
            yield ("action_penalty", "gamma_warmup", "relay_gradients"), "--interleave is off"
        if config.run.init_from:
            yield ("gamma_warmup",), "the critic of --init-from is trained"
        if ranks > 1 and (not config.relays(ranks) or config.run.device == "cuda"):
            needs = "gossip on CPUs, --topology auto, and --learning-rate-scaling ranks or none"
            yield ("relay_gradients",), f"it needs {needs}"

    def remedies_for_decline(self, config: TrainConfig) -> list[str]:
        learner = config.learner
        remedies = []
        if learner.interleave and not learner.kl_penalty:
            remedies.append("--kl-penalty 1")
        if not learner.normalise_rewards:
            remedies.append("--normalise-rewards")
        if learner.gamma > 0.95:
            remedies.append("--gamma 0.95 if actions take effect within 20 steps")
        return [*remedies, *super().remedies_for_decline(config)]
