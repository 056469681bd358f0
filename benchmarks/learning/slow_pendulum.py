"""A simulated solver cost: each step sleeps for a log-normal time, so that many ranks run side by side on few cores."""

from __future__ import annotations

import math
import time
from typing import Any

import gymnasium
import numpy as np

MEAN_S, SIGMA = 0.1, 0.5
Env = gymnasium.Env[Any, Any]


class Slow(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Steps take `factor` times MEAN_S on average."""

    def __init__(self, env: Env, factor: float = 1.0) -> None:
        super().__init__(env)
        self._mu, self._random = math.log(factor * MEAN_S) - SIGMA**2 / 2, np.random.default_rng()

    def step(self, action: Any) -> Any:
        """Sleep, then step."""
        time.sleep(self._random.lognormal(self._mu, SIGMA))
        return self.env.step(action)


def briefly(env: Env) -> Env:
    """Steps of 20 ms, which is about the least that lets 32 ranks run side by side on two cores."""
    return Slow(env, 0.2)


def with_straggler(env: Env) -> Env:
    """The simulators of the last rank run at half speed."""
    from mpi4py import MPI

    return Slow(env, 2.0 if MPI.COMM_WORLD.rank == MPI.COMM_WORLD.size - 1 else 1.0)


def train_peer(count: int, seed: int, threshold: float, budget: int, *, straggler: bool) -> dict[str, Any]:
    """stable-baselines3's PPO with its zoo's settings for Pendulum, on `count` subprocesses and a batch of 2,048."""
    import torch
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import SubprocVecEnv, VecMonitor

    torch.set_num_threads(1)
    factors = [1.0] * (count - 1) + [2.0 if straggler else 1.0]
    makers: list[Any] = [lambda factor=factor: Slow(gymnasium.make("Pendulum-v1"), factor) for factor in factors]
    envs = VecMonitor(SubprocVecEnv(makers, "fork"))
    model = PPO("MlpPolicy", envs, 1e-3, 2048 // count, gamma=0.9, use_sde=True, sde_sample_freq=4, seed=seed)
    found: dict[str, Any] = {}
    began_s, began_cpu_s = time.monotonic(), time.process_time()

    def goes_on(*_: object) -> bool:
        returns = [episode["r"] for episode in model.ep_info_buffer or ()]
        if len(returns) == 100:
            found.update(reached=bool(np.mean(returns) >= threshold), mean_return=round(float(np.mean(returns)), 1))
        return not found.get("reached")

    model.learn(budget, goes_on)
    seconds, cpu_s = time.monotonic() - began_s, time.process_time() - began_cpu_s
    envs.close()
    return found | {"steps": model.num_timesteps, "seconds": round(seconds, 1), "rank_cpu_s": round(cpu_s, 1)}
