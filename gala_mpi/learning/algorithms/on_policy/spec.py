"""What the specs of A2C and PPO share: their tensors, and the choice between their presets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from gala_mpi.learning.algorithms.spec import IdleSettings, Spec
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.policy import MLP


class ActorCritic(Spec):
    """The value is an output of the policy, so it is exported too."""

    family = "actor-critic"

    def default_preset(self, given: Mapping[str, Any]) -> str:
        """Prefer a preset that was tuned for the environment, and for the algorithm if one is `given`."""
        # The first imports this module, and the second the simulators, which the analysis does without.
        from gala_mpi.envs.kinds.registry import kind_named_by
        from gala_mpi.settings.files import load_preset

        network = given.get("network", "auto")
        can_centre = network != "impala" and ":" not in network and given.get("core", "none") == "none"
        for name in kind_named_by(given).tuned_presets:
            learner = load_preset(name).learner
            is_own = given.get("algorithm", learner.algorithm) == learner.algorithm
            if is_own and (can_centre or not learner.centre_gradients):
                return name
        return self.preset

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
