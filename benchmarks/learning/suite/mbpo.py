"""MBPO (Janner et al. 2019) from the parts of mbrl-lib 0.2.0, whose own entry point needs an old Hydra.

The settings are those of its `mbpo_inv_pendulum`, but for the constants below, which make it cheap and let it begin
within a budget of hundreds of steps. Its model predicts no terminations.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from gymnasium.spaces import Box
from gymnasium.wrappers import RescaleAction

from suite.outside import Env, package
from suite.plants import Array

# The library has 200, 256, 256, 3e-4, 5,000, 250 and 400.
MODEL_WIDTH = 64
SAC_WIDTH = 64
SAC_BATCH = 128
SAC_RATE = 1e-3
RANDOM_STEPS = 100
REFIT_EVERY = 100
ROLLOUTS_PER_STEP = 100
# The library has no limit.
MOST_EPOCHS = 100
UPDATES_PER_STEP = 10


class Mbpo:
    """Making one takes the random steps, which fix the scales of the sensors and of the reward."""

    def __init__(self, env: Env, budget: int, seed: int) -> None:
        torch.manual_seed(seed)
        assert isinstance(env.action_space, Box) and env.observation_space.shape
        self._range = env.action_space.low, env.action_space.high
        unit = np.ones_like(env.action_space.low)
        self._env = RescaleAction(env, -unit, unit)
        self._env.action_space.seed(seed)
        self._observation = self._env.reset(seed=seed)[0]
        self.num_timesteps = 0
        self._updates = 0

        shapes = env.observation_space.shape, unit.shape
        buffer = package("mbrl.util").ReplayBuffer
        generator = np.random.default_rng(seed)
        self._real = buffer(max(budget, RANDOM_STEPS), *shapes, rng=generator)
        self._imagined = buffer(ROLLOUTS_PER_STEP * REFIT_EVERY, *shapes, rng=generator)
        self._agent = _make_agent(shapes[0][0], self._env.action_space)
        self._make_model(shapes[0][0], unit.size, seed)

        first = [self._step(self._env.action_space.sample()) for _ in range(RANDOM_STEPS)]
        seen = np.array([transition[0] for transition in first])
        self._centre = seen.mean(0)
        self._scale = np.where(seen.std(0) > 1e-6, seen.std(0), 1)
        self._reward_scale = np.std([transition[3] for transition in first])
        for transition in first:
            self._store(*transition)

    def _make_model(self, sensors: int, actuators: int, seed: int) -> None:
        models = package("mbrl.models")
        ensemble = models.GaussianMLP(
            sensors + actuators,
            sensors + 1,
            "cpu",
            ensemble_size=7,
            hid_size=MODEL_WIDTH,
            propagation_method="random_model",
            activation_fn_cfg={"_target_": "torch.nn.SiLU"},
        )
        self._model = models.OneDTransitionRewardModel(ensemble, normalize=True, num_elites=5)
        self._trainer = models.ModelTrainer(self._model, optim_lr=1e-3, weight_decay=1e-5)
        never = package("mbrl.env.termination_fns").no_termination
        self._model_env = models.ModelEnv(self._env, self._model, never, generator=torch.Generator().manual_seed(seed))

    def _step(self, action: Array) -> tuple[Array, Array, Array, float, bool, bool]:
        before = self._observation
        after, reward, terminated, truncated, _ = self._env.step(action)
        self._observation = self._env.reset()[0] if terminated or truncated else after
        self.num_timesteps += 1
        return before, action, after, float(reward), terminated, truncated

    def _scaled(self, observations: Array) -> Array:
        return np.asarray((observations - self._centre) / self._scale, np.float32)

    def _store(self, before: Array, action: Array, after: Array, reward: float, *ends: bool) -> None:
        self._real.add(self._scaled(before), action, self._scaled(after), reward / self._reward_scale, *ends)

    def _refit(self) -> None:
        """Fit the ensemble, and replace the imagined transitions by rollouts of one step."""
        fitting = {"model_batch_size": 256, "validation_ratio": 0.2, "patience": 5}
        settings = package("omegaconf").OmegaConf.create(fitting | {"num_epochs_train_model": MOST_EPOCHS})
        common = package("mbrl.util.common")
        common.train_model_and_save_model_and_data(self._model, self._trainer, settings, self._real)
        imagine = package("mbrl.algorithms.mbpo").rollout_model_and_populate_sac_buffer
        imagine(self._model_env, self._real, self._agent, self._imagined, True, 1, self._imagined.capacity)

    def learn(self, steps: int) -> None:
        """Take `steps` more steps."""
        for _ in range(steps):
            if self.num_timesteps % REFIT_EVERY == 0:
                self._refit()
            for _ in range(UPDATES_PER_STEP):
                self._agent.sac_agent.update_parameters(self._imagined, SAC_BATCH, self._updates, reverse_mask=True)
                self._updates += 1
            self._store(*self._step(self._agent.act(self._scaled(self._observation), sample=True)))

    def act(self, observations: Array) -> Array:
        """Return the greedy actions (N, A) for observations (N, D), in the plant's units."""
        low, high = self._range
        actions = self._agent.act(self._scaled(observations), batched=True)
        return np.asarray(low + (high - low) * (actions + 1) / 2)

    def close(self) -> None:
        """Close its simulator."""
        self._env.close()


def _make_agent(sensors: int, actions: Any) -> Any:
    settings = SimpleNamespace(
        gamma=0.99,
        tau=0.005,
        alpha=0.2,
        policy="Gaussian",
        target_update_interval=1,
        automatic_entropy_tuning=True,
        target_entropy=-actions.shape[0],
        hidden_size=SAC_WIDTH,
        lr=SAC_RATE,
        device="cpu",
    )
    learner = package("mbrl.third_party.pytorch_sac_pranz24").SAC(sensors, actions, settings)
    return package("mbrl.planning.sac_wrapper").SACAgent(learner)
