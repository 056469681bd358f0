"""stable-baselines3 and sb3-contrib with the networks, batch, epochs and minibatches of a run of gala-mpi."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import torch
from peers.protocol import Meter
from stable_baselines3 import A2C, PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.torch_layers import BaseFeaturesExtractor
from stable_baselines3.common.vec_env import VecEnv

from gala_mpi.envs.making import check_environment, make_one
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.learning.policies.networks import make_policy
from gala_mpi.settings import PolicyConfig, TrainConfig

sys.path.append(str(Path(__file__).resolve().parents[2] / "learning"))
from zoo import atari_simulators


class Body(BaseFeaturesExtractor):
    """The body of gala-mpi's policy. stable-baselines3 scales images, and adds its core and heads."""

    def __init__(self, space: gymnasium.spaces.Box, config: PolicyConfig) -> None:
        body = make_policy(
            config, Observations.of(space), Actions.of(gymnasium.spaces.Discrete(2)), torch.Generator()
        ).body
        super().__init__(space, features_dim=body(torch.zeros(1, *space.shape)).shape[1])
        self.body = body
        # In the memory format that stable-baselines3 works with.
        for parameter in body.parameters():
            parameter.data = parameter.data.contiguous()

    def forward(self, observations: torch.Tensor) -> torch.Tensor:
        """Return the features (N, width)."""
        features: torch.Tensor = self.body(observations)
        return features


class _Metered(BaseCallback):
    def __init__(self, meter: Meter) -> None:
        super().__init__()
        self._meter = meter
        self._continues = True

    def _on_rollout_start(self) -> None:
        self._continues = self._meter.note(self.model.num_timesteps)

    def _on_step(self) -> bool:
        return self._continues


def _make_simulators(config: TrainConfig) -> VecEnv:
    environment = config.environment
    if environment.env.startswith("ALE/"):
        games: VecEnv = atari_simulators(environment.env, environment.simulators)
        return games
    check_environment(environment)
    make: Any = partial(make_one, environment)
    return make_vec_env(make, environment.simulators)


def make_model(config: TrainConfig) -> BaseAlgorithm:
    """Make the model that does the work of a run with these settings."""
    learner = config.learner
    policy = config.policy
    env = _make_simulators(config)
    space = env.observation_space
    name = "MultiInputPolicy" if isinstance(space, gymnasium.spaces.Dict) else "MlpPolicy"
    network: dict[str, Any] = {"net_arch": list(policy.hidden)}
    if space.dtype == np.uint8 or ":" in policy.network or policy.core != "none":
        network = {"net_arch": [], "features_extractor_class": Body, "features_extractor_kwargs": {"config": policy}}
    options: dict[str, Any] = {"n_steps": learner.rollout_steps, "device": "cpu", "policy_kwargs": network}
    if learner.algorithm == "a2c":
        return A2C(name, env, **options)
    options |= {"n_epochs": learner.epochs, "batch_size": env.num_envs * learner.rollout_steps // learner.minibatches}
    if policy.core == "none":
        return PPO(name, env, **options)
    from sb3_contrib import RecurrentPPO

    network |= {"lstm_hidden_size": policy.core_size, "shared_lstm": True, "enable_critic_lstm": False}
    recurrent: BaseAlgorithm = RecurrentPPO("MlpLstmPolicy", env, **options)
    return recurrent


def train(config: TrainConfig, meter: Meter) -> None:
    """Train until the meter has enough."""
    make_model(config).learn(2**31 - 1, callback=_Metered(meter), log_interval=10**9)
