"""stable-baselines3's A2C with the settings of its zoo (hyperparams/a2c.yml).

The zoo has no settings for MinAtar, which gets those for Atari, with dense layers in place of convolutions.
"""

from __future__ import annotations

from typing import Any

ATARI_A2C: dict[str, Any] = {"n_envs": 16, "ent_coef": 0.01, "vf_coef": 0.25}
ATARI_A2C |= {"policy_kwargs": {"optimizer_class": "rmsprop-tf", "optimizer_kwargs": {"eps": 1e-5}}}
OTHER_A2C: dict[str, dict[str, Any]] = {"CartPole-v1": {"n_envs": 8, "ent_coef": 0.0}}


def a2c_settings(env_id: str) -> dict[str, Any]:
    """Return the zoo's settings for a game of MinAtar, or for an environment of OTHER_A2C."""
    return ATARI_A2C if env_id.startswith("MinAtar/") else OTHER_A2C[env_id]


def atari_simulators(game: str, count: int, **how: Any) -> Any:
    """Return stable-baselines3's vector of an Atari game, with four frames stacked.

    `how` goes to its make_atari_env.
    """
    import ale_py
    import gymnasium
    from stable_baselines3.common.env_util import make_atari_env
    from stable_baselines3.common.vec_env import VecFrameStack

    gymnasium.register_envs(ale_py)
    # The wrapper skips frames itself.
    own = {"frameskip": 1, "repeat_action_probability": 0.0}
    return VecFrameStack(make_atari_env(game, count, env_kwargs=own, **how), 4)


def make_a2c(env_id: str, seed: int) -> Any:
    """Return the model and its simulators, on one thread."""
    import torch
    from stable_baselines3 import A2C
    from stable_baselines3.common.env_util import make_vec_env
    from stable_baselines3.common.sb2_compat.rmsprop_tf_like import RMSpropTFLike

    from gala_mpi.envs.making import check_environment, make_one
    from gala_mpi.settings import EnvironmentConfig

    torch.set_num_threads(1)
    # These two save time. They change only the rounding.
    torch.set_flush_denormal(True)
    torch.distributions.Distribution.set_default_validate_args(False)
    config, settings = EnvironmentConfig(env=env_id), dict(a2c_settings(env_id))
    check_environment(config)
    env = make_vec_env(lambda: make_one(config), settings.pop("n_envs"), seed)
    settings["policy_kwargs"] = {
        name: RMSpropTFLike if value == "rmsprop-tf" else value
        for name, value in settings.get("policy_kwargs", {}).items()
    }
    return A2C("MlpPolicy", env, seed=seed, device="cpu", **settings)
