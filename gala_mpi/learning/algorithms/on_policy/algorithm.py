"""An algorithm that alternates between a collector's rollouts and a learner's updates."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from gala_mpi.learning.algorithms.base import Algorithm, Context, Saved, Update
from gala_mpi.learning.algorithms.on_policy.learner import Learner
from gala_mpi.learning.algorithms.on_policy.stalls import StallWatch
from gala_mpi.learning.algorithms.schedule import critic_factor
from gala_mpi.learning.pixels.allocator import keep_freed_memory
from gala_mpi.learning.pixels.precision import speed_of_bfloat16
from gala_mpi.learning.policies.networks import drawn_by, make_policy
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.engine import Array, autograd_requested
from gala_mpi.learning.rollout.fused import Kernels, can_fuse


class OnPolicy(Algorithm):
    """See `Algorithm`. `may_fuse`: whether the learner can do with the fused kernels, where those serve the network."""

    def __init__(self, context: Context, learner: Learner, *, may_fuse: bool = True) -> None:
        self._context = context
        self._learner = learner
        # A learner that cannot use the kernels may need the tape, which differentiates the loss in Python too.
        self._uses_autograd = autograd_requested() and may_fuse
        self._may_fuse = may_fuse and not self._uses_autograd
        self._under_way = False
        self.optimisers = {"optimiser": learner.optimiser}
        if learner.config.critic_rate_factor != 1 and len(heads := context.model.actor.heads) == 2:
            first, *_, last = heads[1].parameters()
            critic = slice(first.storage_offset(), last.storage_offset() + last.numel())
            learner.optimiser.scale_rate(critic, critic_factor(context.config, context.rate()))
        self._watch = StallWatch(context.config.record.record_every, max(context.simulators.actions.choices, default=1))

    def start(self, seed: int, generator: torch.Generator, dtype: torch.dtype) -> None:
        context = self._context
        several = self._learner.several
        steps = self._learner.config.rollout_steps
        policy = context.model.actor
        flat = context.model.flat
        simulators = context.simulators
        if several and flat.data.is_cpu and any(part.sides for part in simulators.observations.parts):
            keep_freed_memory()
        fused = self._may_fuse and dtype == torch.float32 and can_fuse(policy, flat)
        kernels = Kernels(policy, flat, simulators.actions.choices) if fused else None
        self._collector = Collector(
            simulators,
            policy,
            steps,
            seed,
            generator,
            context.stopwatch,
            dtype,
            # An engine that serves several passes is never the tape.
            several=several or self._uses_autograd,
            kernels=kernels,
            run=context.controls,
        )
        self.engine = self._collector.passes.name
        self.saves_partial_rollout = self._collector.saves_partial_rollout

    def advance(self, progress: float, *, measure: bool) -> Update:
        controls = self._context.controls
        self._under_way = True
        with controls.collecting():
            rollout = self._learner.collect(self._collector, progress, measure=measure)
        losses = self._learner.update(rollout, controls.progress(), measure=measure)
        self._under_way = False
        return Update(rollout.rewards.numel(), rollout.episodes, vars(losses))

    def state(self) -> dict[str, Array]:
        return (
            self._learner.state() | self._collector.state() | (self._collector.under_way() if self._under_way else {})
        )

    def restore(self, saved: Saved) -> bool:
        self._learner.restore(saved.of_rank)
        self._learner.updates = saved.update
        # In another environment only the stream of actions continues.
        kept = {name: one for name, one in saved.of_rank.items() if saved.same_environment or name != "observations"}
        continues = saved.own and self._collector.restore(kept)
        if saved.own and saved.current and saved.same_environment:
            self._learner.resume(self._collector, saved.of_rank, reset=not continues)
        self._under_way = self._collector.steps > 0
        return continues

    @property
    def resumed_steps(self) -> int:
        return self._collector.steps * self._context.simulators.count

    def forget(self) -> None:
        self._learner.forget()
        self._collector.forget()

    def review(self, update: int, metrics: Mapping[str, float]) -> None:
        self._watch.note(update, **{name: metrics[name] for name in ("explained_variance", "entropy", "value_loss")})

    def speed_of_bfloat16(self) -> float:
        config = self._context.config
        simulators = self._context.simulators
        seen = simulators.observations
        policy = make_policy(config.policy, seen, simulators.actions, drawn_by(config.run.seed))
        blank = torch.from_numpy(np.zeros((simulators.count, *seen.shape), seen.dtype))
        return speed_of_bfloat16(policy, blank, several=self._learner.several)
