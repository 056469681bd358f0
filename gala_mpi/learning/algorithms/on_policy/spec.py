"""What the specs of A2C and PPO share: their tensors, and the choice between their presets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gala_mpi.config import EnvironmentConfig
from gala_mpi.learning.algorithms.spec import Spec

IMPLY_A2C = {"centre_gradients", "rmsprop_alpha", "rmsprop_epsilon"}


class ActorCritic(Spec):
    """The value is an output of the policy, so it is exported too."""

    family, preset = "actor-critic", "ppo"

    def default_preset(self, given: Mapping[str, Any]) -> str:
        """The preset for the `given` settings: ppo, but for games and for settings that ask for A2C or RMSprop."""
        # They import the simulators, which the analysis does without.
        from gala_mpi.envs.atari.emulators import is_atari
        from gala_mpi.envs.tasks import MINATAR

        env = "solver" if given.get("env_command") else given.get("env", EnvironmentConfig.env)
        algorithm, network = given.get("algorithm"), given.get("network", "auto")
        of_a2c = algorithm == "a2c" or given.get("optimiser", "adam") != "adam" or given.keys() & IMPLY_A2C
        if not (of_a2c or is_atari(env) or env.startswith((MINATAR, "ale_py:")) or "NoFrameskip-" in env):
            return self.preset
        plain = network != "impala" and ":" not in network and given.get("core", "none") == "none"
        # A wrapper may give observations of several parts, which centred gradients do not serve.
        game = is_atari(env.removeprefix("ale_py:")) or (env.startswith(MINATAR) and not given.get("wrapper"))
        return "atari" if game and plain and algorithm in (None, "a2c") else "gala-atari"
