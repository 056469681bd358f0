"""The tasks of quality.py, and what stable-baselines3's zoo has for them (hyperparams/a2c.yml and ppo.yml).

The zoo has no settings for MinAtar or for the memory task. MinAtar gets the zoo's settings for Atari, with dense layers
in place of convolutions. The memory task gets the library's defaults, with 16 simulators.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any


def linear(start: float) -> dict[str, float]:
    """A setting that falls to zero over the run."""
    return {"from": start}


MUJOCO = {"policy_kwargs": {"log_std_init": -2, "ortho_init": False, "activation_fn": "relu", "net_arch": [256, 256]}}
MUJOCO |= {"n_envs": 1, "n_steps": 512, "normalize": True}
ATARI_A2C: dict[str, Any] = {"n_envs": 16, "ent_coef": 0.01, "vf_coef": 0.25}
ATARI_A2C |= {"policy_kwargs": {"optimizer_class": "rmsprop-tf", "optimizer_kwargs": {"eps": 1e-5}}}
EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


@dataclass(frozen=True)
class Task:
    """An environment, the steps of a run, the ranks and options of ours, and the zoo's settings; both by algorithm."""

    env: str
    steps: int
    ranks: int
    ours: dict[str, str]
    zoo: dict[str, dict[str, Any]]


TASKS = {
    "cartpole": Task(
        "CartPole-v1",
        300_000,
        2,
        {"a2c": "--preset cartpole", "ppo": "--preset cartpole-ppo"},
        {
            "a2c": {"n_envs": 8, "ent_coef": 0.0},
            "ppo": {"n_envs": 8, "n_steps": 32, "batch_size": 256, "gae_lambda": 0.8, "gamma": 0.98, "n_epochs": 20}
            | {"ent_coef": 0.0, "learning_rate": linear(0.001), "clip_range": linear(0.2)},
        },
    ),
    "acrobot": Task(
        "Acrobot-v1",
        250_000,
        4,
        {"ppo": "--preset acrobot"},
        {
            "a2c": {"normalize": True, "n_envs": 16, "ent_coef": 0.0},
            "ppo": {"normalize": True, "n_envs": 16, "n_steps": 256, "gae_lambda": 0.94, "gamma": 0.99, "n_epochs": 4}
            | {"ent_coef": 0.0},
        },
    ),
    "pendulum": Task(
        "Pendulum-v1",
        150_000,
        2,
        {"ppo": "--preset pendulum"},
        {
            "a2c": {"normalize": True, "n_envs": 8, "n_steps": 8, "gae_lambda": 0.9, "vf_coef": 0.4, "ent_coef": 0.0}
            | {"gamma": 0.99, "learning_rate": linear(7e-4), "use_sde": True}
            | {"policy_kwargs": {"log_std_init": -2, "ortho_init": False}},
            "ppo": {"n_envs": 4, "n_steps": 1024, "gae_lambda": 0.95, "gamma": 0.9, "n_epochs": 10, "ent_coef": 0.0}
            | {"learning_rate": 1e-3, "clip_range": 0.2, "use_sde": True, "sde_sample_freq": 4},
        },
    ),
    "lunarlander": Task(
        "LunarLander-v3",
        500_000,
        2,
        {"ppo": "--preset lunarlander"},
        {
            "a2c": {"n_envs": 8, "gamma": 0.995, "n_steps": 5, "learning_rate": linear(0.00083), "ent_coef": 1e-5},
            "ppo": {"n_envs": 16, "n_steps": 1024, "batch_size": 64, "gae_lambda": 0.98, "gamma": 0.999, "n_epochs": 4}
            | {"ent_coef": 0.01},
        },
    ),
    "recall": Task(
        "recall:Recall-v0",
        60_000,
        2,
        {"ppo": f"--preset {shlex.quote(str(EXAMPLES / 'recall.toml'))}"},
        {"a2c": {"n_envs": 16}, "ppo": {"n_envs": 16, "n_steps": 128}},
    ),
    "breakout": Task(
        "MinAtar/Breakout-v1",
        600_000,
        2,
        {"ppo": "--preset minatar"},
        {
            "a2c": ATARI_A2C,
            "ppo": {"n_envs": 8, "n_steps": 128, "n_epochs": 4, "batch_size": 256, "learning_rate": linear(2.5e-4)}
            | {"clip_range": linear(0.1), "vf_coef": 0.5, "ent_coef": 0.01},
        },
    ),
    "halfcheetah": Task(
        "HalfCheetah-v5",
        1_000_000,
        2,
        {"ppo": "--preset halfcheetah"},
        {
            "a2c": {"normalize": True, "n_envs": 1},
            "ppo": MUJOCO
            | {"batch_size": 64, "gamma": 0.98, "learning_rate": 2.0633e-05, "ent_coef": 0.000401762, "clip_range": 0.1}
            | {"n_epochs": 20, "gae_lambda": 0.92, "max_grad_norm": 0.8, "vf_coef": 0.58096},
        },
    ),
}


def a2c_settings(env_id: str) -> dict[str, Any]:
    """The zoo's settings of A2C for a game of Atari or MinAtar, or for the environment of one of TASKS."""
    if env_id.startswith(("ALE/", "MinAtar/")):
        return ATARI_A2C
    return {task.env: task.zoo["a2c"] for task in TASKS.values()}[env_id]


def atari_simulators(game: str, count: int, **how: Any) -> Any:
    """stable-baselines3's vector of an Atari game, with four frames stacked. `how` goes to its make_atari_env."""
    import ale_py
    import gymnasium
    from stable_baselines3.common.env_util import make_atari_env
    from stable_baselines3.common.vec_env import VecFrameStack

    gymnasium.register_envs(ale_py)
    # The wrapper skips frames itself.
    own = {"frameskip": 1, "repeat_action_probability": 0.0}
    return VecFrameStack(make_atari_env(game, count, env_kwargs=own, **how), 4)


def make_model(env_id: str, algorithm: str, settings: dict[str, Any], seed: int) -> Any:
    """stable-baselines3's A2C or PPO with settings as in TASKS, and its simulators, on one thread."""
    import torch
    from gymnasium.spaces import Dict
    from stable_baselines3 import A2C, PPO
    from stable_baselines3.common.env_util import make_vec_env
    from stable_baselines3.common.sb2_compat.rmsprop_tf_like import RMSpropTFLike
    from stable_baselines3.common.vec_env import VecNormalize

    from gala_mpi.config import EnvironmentConfig
    from gala_mpi.envs.atari.emulators import is_atari
    from gala_mpi.envs.tasks import check_environment, make_one

    torch.set_num_threads(1)
    # These two, and the fused Adam below, save time. They change only the rounding.
    torch.set_flush_denormal(True)
    torch.distributions.Distribution.set_default_validate_args(False)
    config, settings = EnvironmentConfig(env=env_id), dict(settings)
    check_environment(config)
    if is_atari(env_id):
        env = atari_simulators(env_id, settings.pop("n_envs"), seed=seed)
    else:
        env = make_vec_env(lambda: make_one(config), settings.pop("n_envs"), seed)
    if settings.pop("normalize", False):
        env = VecNormalize(env, gamma=settings.get("gamma", 0.99))
    for setting, value in settings.items():
        if isinstance(value, dict) and "from" in value:
            settings[setting] = lambda left, start=value["from"]: left * start
    named = {"relu": torch.nn.ReLU, "rmsprop-tf": RMSpropTFLike}
    settings["policy_kwargs"] = {
        name: named[value] if isinstance(value, str) else value
        for name, value in settings.get("policy_kwargs", {}).items()
    }
    if algorithm == "ppo":
        settings["policy_kwargs"]["optimizer_kwargs"] = {"eps": 1e-5, "fused": True}
    policy = "CnnPolicy" if is_atari(env_id) else "MlpPolicy"
    if isinstance(env.observation_space, Dict):
        policy = "MultiInputPolicy"
    return {"a2c": A2C, "ppo": PPO}[algorithm](policy, env, seed=seed, device="cpu", **settings)
