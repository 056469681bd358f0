"""One gradient step of SAC: the critics, and in some steps the actor, the temperature and the targets too."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import cast

import numpy as np

from gala_mpi import _native
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.base import Context
from gala_mpi.learning.algorithms.descent import Descent
from gala_mpi.learning.algorithms.off_policy.heuristics import batch_rows
from gala_mpi.learning.algorithms.off_policy.replay import Batch, Replay
from gala_mpi.learning.algorithms.off_policy.scales import Scales
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS, Adam
from gala_mpi.learning.algorithms.sac import heuristics
from gala_mpi.learning.algorithms.sac.gradients import gradients_for
from gala_mpi.learning.algorithms.sac.losses import Weights, temperature_gradient
from gala_mpi.learning.algorithms.sac.networks import Auxiliary
from gala_mpi.learning.algorithms.schedule import critic_factor, decayed

# NumPy's overhead would exceed a small gradient step, so the batches of several steps are drawn at once.
DRAWN_ROWS = 512


class Learner:
    """Local, unless gradients are averaged. Call `reset_targets` before the first step."""

    def __init__(self, context: Context, replay: Replay, scales: Scales) -> None:
        self._context = context
        self._config = context.config.learner
        self._heuristics = heuristics.HEURISTICS
        self._replay = replay
        self._scales = scales
        self._batch_rows = batch_rows(context.config, context.ranks)
        self._action_dimensions = context.model.actor.distribution.noise

        model = context.model
        auxiliary = cast(Auxiliary, model.auxiliary)
        optimiser = OPTIMISERS[self._config.optimiser]
        actor = optimiser(*model.part(model.actor), self._config)
        critics = optimiser(*model.part(auxiliary.critics), self._config)
        temperature_config = replace(self._config, adam_beta1=self._heuristics.temperature_momentum)
        temperature = Adam(*model.part(auxiliary.log_temperature), temperature_config)
        self.optimisers = {"actor": actor, "critics": critics, "temperature": temperature}
        self._actor_descent = Descent(actor, self._config.max_grad_norm)
        self._critic_descent = Descent(critics, self._config.max_grad_norm)

        self.targets = critics.data.clone()
        self.gradients = gradients_for(model, self.targets)
        # These are views of the tensors, which are slower to index.
        self._target_parameters = self.targets.numpy()
        self._critic_parameters = critics.data.numpy()
        self._log_temperature = temperature.data.numpy()
        self._temperature_gradient = temperature.grad.numpy()

        self._drawn: Iterator[tuple[Batch, Array]] = iter(())
        self.generator = np.random.default_rng(0)
        self.steps = 0
        self.metrics: dict[str, float] = {}
        self.follow(0.0, 0)

    def reset_targets(self) -> None:
        """Make the target networks equal to the critics."""
        self._target_parameters[:] = self._critic_parameters

    def follow(self, progress: float, transitions: float) -> None:
        """Set what changes with the share of the budget, and with the job's number of `transitions`."""
        config = self._context.config
        rate = self._context.rate()
        self._actor_rate = decayed(rate, self._config.learning_rate_decay, progress)
        self._critic_rate = self._actor_rate * critic_factor(config, rate)
        self._caution = heuristics.caution(config, progress, transitions, self._action_dimensions)
        terminates = self._scales.terminates
        self._one_step_share = heuristics.one_step_share(config, transitions, self._action_dimensions, terminates)

    def step(self) -> bool:
        """Take one gradient step, and return whether the update is to end here."""
        with_actor = self.steps % self._heuristics.actor_every == 0
        # Under all-reduce a rank takes part even if all its steps so far were broken.
        if len(self._replay):
            self._differentiate(with_actor)
        else:
            self._context.model.flat.grad.zero_()
        stop_requested = self._context.controls.average_gradient()
        self.metrics["grad_norm"] = float(self._critic_descent.step(self._critic_rate)["grad_norm"])
        if with_actor:
            self._actor_descent.step(self._actor_rate)
            self._step_temperature()
            self._step_targets()
        self.steps += 1
        self._context.stopwatch.lap("optimiser")
        return stop_requested

    def _differentiate(self, with_actor: bool) -> None:
        batch, (critic_noise, actor_noise) = self._next_batch()
        target_entropy = self._action_dimensions * self._caution.target_entropy
        weights = Weights(
            temperature=math.exp(self._log_temperature[0]),
            entropy_baseline=target_entropy if self._heuristics.centres_entropy_bonus else 0.0,
            target_pessimism=self._heuristics.target_pessimism,
            actor_pessimism=self._heuristics.actor_pessimism,
            action_penalty=self._caution.action_penalty,
        )
        self.metrics["temperature"] = weights.temperature
        self.metrics["value_loss"], _ = self.gradients.of_critics(batch, critic_noise, weights)
        if with_actor:
            self.metrics["policy_loss"], entropy = self.gradients.of_actor(batch, actor_noise, weights)
            self.metrics["entropy"] = entropy
            self._temperature_gradient[0] = temperature_gradient(entropy, target_entropy)
        self._context.stopwatch.lap("backward")

    def _next_batch(self) -> tuple[Batch, Array]:
        """Return a batch of N transitions, and the noise (2, N, k) with which both losses sample their actions."""
        if drawn := next(self._drawn, None):
            return drawn
        steps = max(DRAWN_ROWS // self._batch_rows, 1)
        shape = steps, self._batch_rows
        places = self._replay.draw(self.generator, shape, DRAWN_ROWS)
        lengths = np.where(self.generator.random(shape) < self._one_step_share, 1, self._config.return_steps)
        returns = self._replay.returns(places, lengths, self._caution.gamma, self._scales.outliers)
        batches = self._scales.batch(returns, self._caution.gamma)
        noise = self.generator.standard_normal((steps, 2, self._batch_rows, self._action_dimensions), np.float32)
        self._drawn = zip(map(Batch, *batches), noise, strict=True)
        self._context.stopwatch.lap("loss")
        return next(self._drawn)

    def _step_temperature(self) -> None:
        self.optimisers["temperature"].step(1.0, self._heuristics.temperature_rate)
        lowest, highest = self._heuristics.log_temperature_bounds
        self._log_temperature[0] = min(max(self._log_temperature[0], lowest), highest)

    def _step_targets(self) -> None:
        # --tau is the share for one step of the critics.
        share = 1 - (1 - self._config.tau) ** self._heuristics.actor_every
        _native.approach(self._target_parameters, self._critic_parameters, share)
