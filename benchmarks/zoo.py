"""The tasks of benchmarks/quality.py, and what stable-baselines3's zoo has for them (hyperparams/a2c.yml and ppo.yml).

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
EXAMPLES = Path(__file__).resolve().parent.parent / "examples"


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
            "a2c": {"n_envs": 16, "ent_coef": 0.01, "vf_coef": 0.25}
            | {"policy_kwargs": {"optimizer_class": "rmsprop-tf", "optimizer_kwargs": {"eps": 1e-5}}},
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
