"""What A2C and PPO share: they alternate between collecting a rollout and learning from it, with one optimiser."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.base import Algorithm, Context, Saved, Update
from gala_mpi.learning.algorithms.descent import Descent
from gala_mpi.learning.algorithms.on_policy.stalls import StallWatch
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS
from gala_mpi.learning.algorithms.schedule import critic_factor, decayed
from gala_mpi.learning.pixels.allocator import keep_freed_memory
from gala_mpi.learning.pixels.precision import speed_of_bfloat16
from gala_mpi.learning.policies.networks import drawn_by, make_policy
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.engine import Scalar, autograd_requested
from gala_mpi.learning.rollout.fused import Kernels, can_fuse
from gala_mpi.learning.rollout.rollout import Rollout

UNKNOWN = torch.tensor(math.nan)


@dataclass(frozen=True)
class Losses:
    """The terms of an update's loss, and its other metrics. What was not measured is NaN."""

    policy_loss: Scalar = UNKNOWN
    value_loss: Scalar = UNKNOWN
    entropy: Scalar = UNKNOWN
    grad_norm: Scalar = UNKNOWN
    update_norm: Scalar = UNKNOWN
    explained_variance: Scalar = UNKNOWN
    policy_divergence: Scalar = UNKNOWN
    clip_fraction: Scalar = UNKNOWN
    dead_units: Scalar = UNKNOWN


class OnPolicy(Algorithm):
    """An actor-critic that learns from fresh rollouts. A subclass writes `learn`, and may learn within `collect`."""

    rereads = False
    """Whether it goes over a rollout more than once, or in parts."""
    needs_tape = False
    """Whether it reads the inputs of layers, which only the tape keeps."""
    mixes = False
    """Whether it learns and mixes within a rollout."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = self.settings
        self.flat = self.model.flat
        self.optimiser = OPTIMISERS[settings.optimiser](self.flat.data, self.flat.grad, settings)
        self.optimisers = {"optimiser": self.optimiser}
        self.descent = Descent(self.optimiser, settings.max_grad_norm)
        if settings.critic_rate_factor != 1 and len(heads := self.model.actor.heads) == 2:
            first, *_, last = heads[1].parameters()
            critic = slice(first.storage_offset(), last.storage_offset() + last.numel())
            self.optimiser.scale_rate(critic, critic_factor(context.config, context.rate()))
        self.updates = 0
        """The age of the optimiser's state in updates, which the warm-up goes by."""
        self._lap = context.stopwatch.lap
        self._within_update = False
        most_options = max(context.simulators.actions.choices, default=1)
        self._stall_watch = StallWatch(context.config.record.record_every, most_options)

    def start(self, seed: int, generator: torch.Generator, dtype: torch.dtype) -> None:
        policy = self.model.actor
        simulators = self.context.simulators
        if self.rereads and self.flat.data.is_cpu and any(part.sides for part in simulators.observations.parts):
            keep_freed_memory()
        # The tape differentiates the loss in Python too.
        uses_autograd = autograd_requested() and not self.needs_tape
        fuses = not (uses_autograd or self.needs_tape) and dtype == torch.float32 and can_fuse(policy, self.flat)
        self.collector = Collector(
            simulators,
            policy,
            self.settings.rollout_steps,
            seed,
            generator,
            stopwatch=self.context.stopwatch,
            dtype=dtype,
            # An engine that serves several passes is never the tape.
            several=self.rereads or uses_autograd,
            kernels=Kernels(policy, self.flat, simulators.actions.choices) if fuses else None,
            loop=self.context.loop,
        )
        self.engine = self.collector.passes.name
        self.saves_partial_rollout = self.collector.saves_partial_rollout

    def advance(self, progress: float, *, measure: bool) -> Update:
        loop = self.context.loop
        self._within_update = True
        with loop.collecting():
            rollout = self.collect(progress, measure=measure)
        losses = self.learn(rollout, loop.progress(), measure=measure)
        self.updates += 1
        self._within_update = False
        return Update(rollout.rewards.numel(), rollout.episodes, vars(losses))

    def collect(self, progress: float, *, measure: bool) -> Rollout:
        """Take the rollout of an update."""
        return self.collector.collect()

    @abstractmethod
    def learn(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """Learn from the rollout that `collect` has just given, with the share `progress` of the budget spent.

        Only `measure` needs the explained variance, the dead units, and the norm of the parameters' change, which
        costs a copy of them.
        """

    def learning_rate(self, progress: float) -> float:
        """Return the learning rate of this update, after its warm-up and decay."""
        settings = self.settings
        rate = self.context.rate()
        warmup = settings.learning_rate_warmup
        if self.updates < warmup and settings.warmup_from_zero:
            # A rate of exactly zero would waste the first rollout.
            rate *= (self.updates + 1) / warmup
        elif self.updates < warmup and rate > settings.learning_rate:
            rate = settings.learning_rate + (rate - settings.learning_rate) * self.updates / warmup
        return decayed(rate, settings.learning_rate_decay, progress)

    def forget(self) -> None:
        super().forget()
        self.updates = 0
        self.collector.forget()

    def state(self) -> dict[str, Array]:
        return self.collector.state() | (self.collector.under_way() if self._within_update else {})

    def restore(self, saved: Saved) -> bool:
        self.updates = saved.update
        state = dict(saved.of_rank)
        if not saved.same_environment:
            # Only the stream of actions continues.
            state.pop("observations", None)
        continues = saved.own and self.collector.restore(state)
        if saved.continues_rollout:
            self.collector.resume(state, drifting=self.mixes, reset=not continues)
        self._within_update = self.collector.steps > 0
        return continues

    @property
    def resumed_steps(self) -> int:
        return self.collector.steps * self.context.simulators.count

    def review(self, update: int, metrics: Mapping[str, float]) -> None:
        signs = {name: metrics[name] for name in ("explained_variance", "entropy", "value_loss")}
        self._stall_watch.note(update, **signs)

    def speed_of_bfloat16(self) -> float:
        config = self.context.config
        simulators = self.context.simulators
        observations = simulators.observations
        policy = make_policy(config.policy, observations, simulators.actions, drawn_by(config.run.seed))
        blank = torch.from_numpy(np.zeros((simulators.count, *observations.shape), observations.dtype))
        return speed_of_bfloat16(policy, blank, several=self.rereads)


def explained_variance(values: torch.Tensor, returns: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """Return the share of the returns' variance that the values explain, over the valid rows."""
    return 1 - _variance(returns - values, valid) / _variance(returns, valid).clamp(min=1e-12)


def _variance(values: torch.Tensor, valid: torch.Tensor) -> torch.Tensor:
    """Return the variance over the valid rows, or 0 if there is none."""
    weight = valid / valid.sum().clamp(min=1)
    return (weight * (values - (weight * values).sum()).square()).sum()
