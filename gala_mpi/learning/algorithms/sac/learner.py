"""One gradient step of SAC. `losses` has its equations, and `heuristics` its constants and schedules."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import cast

import numpy as np
import torch

from gala_mpi import _learning
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.learning.algorithms.base import Context, Saved
from gala_mpi.learning.algorithms.descent import Descent
from gala_mpi.learning.algorithms.off_policy.algorithm import OffPolicy
from gala_mpi.learning.algorithms.off_policy.replay import Batch
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS, Adam
from gala_mpi.learning.algorithms.sac.gradients import gradients_for
from gala_mpi.learning.algorithms.sac.heuristics import HEURISTICS, caution
from gala_mpi.learning.algorithms.sac.losses import Weights, temperature_gradient
from gala_mpi.learning.algorithms.sac.networks import Auxiliary, make_sac_actor
from gala_mpi.learning.algorithms.schedule import critic_factor, decayed
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for

# NumPy's overhead would exceed a small gradient step, so the batches of several steps are drawn at once.
DRAWN_ROWS = 512
# The name of the target networks in checkpoints.
TARGETS = "targets"


class SAC(OffPolicy):
    """Each step trains the critics, and some the actor, the temperature and the target networks too."""

    @classmethod
    def check_spaces(cls, config: TrainConfig, observations: Observations, actions: Actions) -> None:
        super().check_spaces(config, observations, actions)
        if config.policy.network == "auto" and any(part.sides for part in observations.parts):
            raise spec_for("sac").refusal("algorithm", "has no network for images; give --network mlp or your own")

    @classmethod
    def make_actor(
        cls, config: TrainConfig, observations: Observations, actions: Actions, generator: torch.Generator
    ) -> Policy:
        cls.check_spaces(config, observations, actions)
        return make_sac_actor(config.policy, observations, actions, generator)

    @classmethod
    def make_auxiliary(cls, config: TrainConfig, actor: Policy, generator: torch.Generator) -> torch.nn.Module:
        return Auxiliary(config.policy, actor, generator)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._action_dimensions = context.model.actor.distribution.noise

        model = context.model
        auxiliary = cast(Auxiliary, model.auxiliary)
        optimiser = OPTIMISERS[self.settings.optimiser]
        actor = optimiser(*model.part(model.actor), self.settings)
        critics = optimiser(*model.part(auxiliary.critics), self.settings)
        temperature_config = replace(self.settings, adam_beta1=HEURISTICS.temperature_momentum)
        temperature = Adam(*model.part(auxiliary.log_temperature), temperature_config)
        self.optimisers = {"actor": actor, "critics": critics, "temperature": temperature}
        self._actor_descent = Descent(actor, self.settings.max_grad_norm)
        self._critic_descent = Descent(critics, self.settings.max_grad_norm)

        targets = critics.data.clone()
        self._gradients = gradients_for(model, targets)
        self.engine = self._gradients.name
        # These are views of the tensors, which are slower to index.
        self._target_parameters = targets.numpy()
        self._critic_parameters = critics.data.numpy()
        self._log_temperature = temperature.data.numpy()
        self._temperature_gradient = temperature.grad.numpy()

        self._drawn: Iterator[tuple[Batch, Array]] = iter(())
        self.follow_schedules(0.0, 0)

    def follow_schedules(self, progress: float, transitions: float) -> None:
        config = self.context.config
        rate = self.context.rate()
        self._actor_rate = decayed(rate, self.settings.learning_rate_decay, progress)
        self._critic_rate = self._actor_rate * critic_factor(config, rate)
        self._caution = caution(config, progress, transitions)

    @property
    def _trains_actor(self) -> bool:
        return self.gradient_steps % HEURISTICS.actor_every == 0

    def differentiate(self) -> None:
        batch, (critic_noise, actor_noise) = self._next_batch()
        target_entropy = self._action_dimensions * self._caution.target_entropy
        weights = Weights(
            temperature=math.exp(self._log_temperature[0]),
            entropy_baseline=target_entropy if HEURISTICS.centres_entropy_bonus else 0.0,
            target_pessimism=HEURISTICS.target_pessimism,
            actor_pessimism=HEURISTICS.actor_pessimism,
            action_penalty=self._caution.action_penalty,
        )
        self.metrics["temperature"] = weights.temperature
        self.metrics["value_loss"], _ = self._gradients.of_critics(batch, critic_noise, weights)
        if self._trains_actor:
            self.metrics["policy_loss"], entropy = self._gradients.of_actor(batch, actor_noise, weights)
            self.metrics["entropy"] = entropy
            self._temperature_gradient[0] = temperature_gradient(entropy, target_entropy)

    def descend(self) -> None:
        self.metrics["grad_norm"] = float(self._critic_descent.step(self._critic_rate)["grad_norm"])
        if self._trains_actor:
            self._actor_descent.step(self._actor_rate)
            self._step_temperature()
            self._step_targets()

    def reset_targets(self) -> None:
        self._target_parameters[:] = self._critic_parameters

    def state(self) -> dict[str, Array]:
        return super().state() | {TARGETS: self._target_parameters}

    def restore(self, saved: Saved) -> bool:
        continues = super().restore(saved)
        targets = saved.of_parameters.get(TARGETS)
        if targets is not None and targets.shape == self._target_parameters.shape and np.isfinite(targets).all():
            self._target_parameters[:] = targets
        return continues

    def _next_batch(self) -> tuple[Batch, Array]:
        """Return a batch of N transitions, and the noise (2, N, k) with which both losses sample their actions."""
        if drawn := next(self._drawn, None):
            return drawn
        steps = max(DRAWN_ROWS // self.batch_rows, 1)
        shape = steps, self.batch_rows
        places = self.replay.draw(self.generator, shape)
        lengths = np.where(self.generator.random(shape) < HEURISTICS.one_step_share, 1, self.settings.return_steps)
        batches = self.batch_at(places, lengths, self._caution.gamma)
        noise = self.generator.standard_normal((steps, 2, self.batch_rows, self._action_dimensions), np.float32)
        self._drawn = zip(map(Batch, *batches), noise, strict=True)
        self.context.stopwatch.lap("loss")
        return next(self._drawn)

    def _step_temperature(self) -> None:
        self.optimisers["temperature"].step(1.0, HEURISTICS.temperature_rate)
        lowest, highest = HEURISTICS.log_temperature_bounds
        self._log_temperature[0] = min(max(self._log_temperature[0], lowest), highest)

    def _step_targets(self) -> None:
        # --tau is the share for one step of the critics.
        share = 1 - (1 - self.settings.tau) ** HEURISTICS.actor_every
        _learning.approach(self._target_parameters, self._critic_parameters, share)
