"""What the specs of A2C and PPO share: their tensors, and the choice between their presets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gala_mpi.learning.algorithms.spec import Spec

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
