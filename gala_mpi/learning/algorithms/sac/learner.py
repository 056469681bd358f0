"""One gradient step of SAC: the critics, and every other time the actor, the temperature and the targets."""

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
from gala_mpi.learning.algorithms.off_policy.replay import Batch, Replay
from gala_mpi.learning.algorithms.off_policy.scales import Scales
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS, Adam
from gala_mpi.learning.algorithms.sac.gradients import Weights, gradients_for
from gala_mpi.learning.algorithms.sac.networks import Auxiliary
from gala_mpi.learning.algorithms.sac.schedule import batch_rows, one_step_share, scheduled_for
from gala_mpi.learning.algorithms.schedule import critic_factor, decayed

ACTOR_EVERY = 2
TEMPERATURE_RATE = 0.005
LOG_TEMPERATURES = -12.0, 5.0
PESSIMISM = 0.3
# Rows that are drawn at once, for several steps.
DRAWN_ROWS = 512


class Learner:
    """Local, unless gradients are averaged. Call `reset_targets` before the first step."""

    def __init__(self, context: Context, replay: Replay, scales: Scales) -> None:
        self._context, self._config, self._replay, self._scales = context, context.config.learner, replay, scales
        model, auxiliary = context.model, cast(Auxiliary, context.model.auxiliary)
        kind = OPTIMISERS[self._config.optimiser]
        actor, critics = (kind(*model.part(one), self._config) for one in (model.actor, auxiliary.critics))
        temperature = Adam(*model.part(auxiliary.log_temperature), replace(self._config, adam_beta1=0.5))
        self.optimisers = {"actor": actor, "critics": critics, "temperature": temperature}
        self._actor, self._critics = (Descent(one, self._config.max_grad_norm) for one in (actor, critics))
        self._log_temperature, self._excess_entropy = temperature.data.numpy(), temperature.grad.numpy()
        self.targets = critics.data.clone()
        self._lagging = self.targets.numpy(), critics.data.numpy()
        self.gradients = gradients_for(model, self.targets)
        self._rows = batch_rows(context.config, context.ranks)
        self._drawn: Iterator[tuple[Array, ...]] = iter(())
        self.generator, self.steps = np.random.default_rng(0), 0
        self.metrics = dict[str, float]()
        self.follow(0.0, 0)

    def reset_targets(self) -> None:
        """Make them equal to the critics."""
        self.targets.copy_(self.optimisers["critics"].data)

    def follow(self, progress: float, transitions: float) -> None:
        """Set what changes with the share of the budget, and with the job's number of `transitions`."""
        config, rate = self._context.config, self._context.rate()
        self._rate = decayed(rate, self._config.learning_rate_decay, progress)
        self._critic_rate = self._rate * critic_factor(config, rate)
        components = self._context.model.actor.distribution.noise
        self._now = scheduled_for(config, progress, transitions, components)
        self._one_step = one_step_share(config, transitions, components, self._scales.terminates)

    def _draw(self) -> tuple[Array, ...]:
        """The noise (2, N, k) of both losses, and the arrays of a batch."""
        if drawn := next(self._drawn, None):
            return drawn
        shape, gamma = (max(DRAWN_ROWS // self._rows, 1), self._rows), self._now.gamma
        places = self._replay.draw(self.generator, shape, DRAWN_ROWS)
        lengths = np.where(self.generator.random(shape) < self._one_step, 1, self._config.return_steps)
        returns = self._replay.returns(places, lengths, gamma, self._scales.outliers)
        batches = self._scales.batch(returns, gamma)
        noise = self.generator.standard_normal((shape[0], 2, *batches.actions.shape[1:]), np.float32)
        self._drawn = zip(noise, *batches, strict=True)
        self._context.stopwatch.lap("loss")
        return next(self._drawn)

    def _differentiate(self, with_actor: bool) -> None:
        noise, *arrays = self._draw()
        batch, metrics, components = Batch(*arrays), self.metrics, noise.shape[-1]
        metrics["temperature"] = temperature = math.exp(self._log_temperature[0])
        weights = Weights(temperature, components * self._now.target_entropy, PESSIMISM, self._now.action_penalty)
        metrics["value_loss"], _ = self.gradients.of_critics(batch, noise[0], weights)
        if with_actor:
            metrics["policy_loss"], metrics["entropy"] = self.gradients.of_actor(batch, noise[1], weights)
            self._excess_entropy[0] = metrics["entropy"] - weights.target_entropy
        self._context.stopwatch.lap("backward")

    def step(self) -> bool:
        """Returns whether the update is to end here."""
        with_actor = self.steps % ACTOR_EVERY == 0
        # Under all-reduce a rank takes part even if all its steps so far were broken.
        if len(self._replay):
            self._differentiate(with_actor)
        else:
            self._context.model.flat.grad.zero_()
        ends = self._context.controls.average_gradient()
        self.metrics["grad_norm"] = float(self._critics.step(self._critic_rate)["grad_norm"])
        if with_actor:
            self._actor.step(self._rate)
            self.optimisers["temperature"].step(1.0, TEMPERATURE_RATE)
            self._log_temperature[0] = min(max(self._log_temperature[0], LOG_TEMPERATURES[0]), LOG_TEMPERATURES[1])
            _native.approach(*self._lagging, 1 - (1 - self._config.tau) ** ACTOR_EVERY)
        self.steps += 1
        self._context.stopwatch.lap("optimiser")
        return ends
