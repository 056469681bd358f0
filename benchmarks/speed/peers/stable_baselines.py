"""stable-baselines3's A2C or PPO, in one process with all cores, on its own vector of simulators.

Its features extractor is this project's network. It prints a line after each update, and runs until it is ended.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import ale_py  # noqa: F401  Simulators in processes of their own import this file, and so know the games.
import gymnasium
import numpy as np
import torch
from protocol import arguments, updated
from stable_baselines3 import A2C, PPO
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.torch_layers import BaseFeaturesExtractor
from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecEnv

from gala_mpi.envs.making import check_environment, make_one
from gala_mpi.learning.policies.bodies import convolutions, fitting
from gala_mpi.settings import EnvironmentConfig

sys.path.append(str(Path(__file__).resolve().parents[2] / "learning"))
from zoo import atari_simulators


class Body(BaseFeaturesExtractor):
    """The body of gala-mpi's policy; stable-baselines3 scales the frames and adds its heads."""

    def __init__(self, space: gymnasium.spaces.Box, network: str) -> None:
        name = fitting(space.shape) if network == "auto" else network
        layers, width = convolutions(name, space.shape, torch.Generator())
        super().__init__(space, features_dim=width)
        self.body = torch.nn.Sequential(*layers)
        # In the memory format that stable-baselines3 works with.
        for parameter in self.body.parameters():
            parameter.data = parameter.data.contiguous()

    def forward(self, observations: torch.Tensor) -> torch.Tensor:
        """Features (N, width)."""
        return self.body(observations)


class Watch(BaseCallback):
    """Tells of each update, at the end of its rollout."""

    def _on_rollout_end(self) -> None:
        updated()

    def _on_step(self) -> bool:
        return True


def simulators(game: str, count: int, processes: bool) -> VecEnv:
    """stable-baselines3's own vector of a game's simulators; `processes`: whether each gets its own."""
    how = {
        "vec_env_cls": SubprocVecEnv if processes else DummyVecEnv,
        "vec_env_kwargs": {"start_method": "forkserver"} if processes else {},
    }
    if game.startswith("ALE/"):
        return atari_simulators(game, count, **how)
    check_environment(EnvironmentConfig(env=game))
    return make_vec_env(partial(channels_first, game), count, **how)


def channels_first(game: str) -> gymnasium.Env:
    """A simulator of MinAtar whose planes are numbers, and lie as torch's convolutions want them."""
    env = make_one(EnvironmentConfig(env=game))
    height, width, channels = env.observation_space.shape
    space = gymnasium.spaces.Box(0, 1, (channels, height, width), np.float32)
    return gymnasium.wrappers.TransformObservation(env, lambda o: o.transpose(2, 0, 1).astype(np.float32), space)


def main() -> None:
    """Train."""
    args = arguments(__doc__)
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    env = simulators(args.game, args.simulators, args.processes)
    policy = {"features_extractor_class": Body, "features_extractor_kwargs": {"network": args.network}}
    own = {"n_steps": args.rollout, "device": "cpu", "policy_kwargs": policy}
    if args.algorithm == "a2c":
        model = A2C("CnnPolicy", env, **own)
    else:
        rows = args.simulators * args.rollout
        model = PPO("CnnPolicy", env, n_epochs=args.epochs, batch_size=rows // args.minibatches, **own)
    model.learn(2**31 - 1, callback=Watch(), log_interval=10**9)


if __name__ == "__main__":
    main()
