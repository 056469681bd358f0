"""Interleaved PPO: optimiser steps spread through the rollout, with a mix after each.

Ranks are not in step, so one that learned in a burst would find its neighbours simulating, and overfit its own few
rows. Here the last T steps form a sliding window. `epochs` times a rollout the window moves on, its advantages are
computed anew, and its minibatches are spread over the simulator steps until the next move. A step of the simulators
without an optimiser step gets a mix too: the closer the ranks stay, the more they learn as one large batch would.

Advantages are divided by their running root mean square and not centred: the mean of one short trajectory is signal.
Without gossip the same epochs run after the rollout, so that an all-reduce waits for the simulators only once.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from gala_mpi.learning.algorithms.a2c.learner import UNKNOWN, GpuLearner, Learner, Losses, Terms, explained_variance
from gala_mpi.learning.algorithms.on_policy.returns import lambda_returns
from gala_mpi.learning.algorithms.ppo.learner import clipped_loss, mean_terms
from gala_mpi.learning.rollout.collector import Collector, Rollout
from gala_mpi.learning.rollout.fused import Array
from gala_mpi.learning.rollout.recomputation import Recomputation
from gala_mpi.learning.rollout.transitions import Transitions

# The scale of advantages averages over about this many of a rank's transitions, or over its window.
SCALE_ROWS = 512
# A recurrent core is unrolled over at least so many steps, where the window has them.
SHORTEST_SEQUENCE = 16
SCALE = "advantage_scale"


@dataclass(frozen=True)
class Epoch:
    """A window with its values, returns and scaled advantages (S, N)."""

    window: Transitions
    values: torch.Tensor
    returns: torch.Tensor
    advantages: torch.Tensor
    valid_share: float

    @cached_property
    def columns(self) -> list[torch.Tensor]:
        """What the loss reads of each row, in the order of `Kernels.gradient`."""
        window = self.window
        return [window.observations[:-1], window.actions, window.log_probs, self.advantages, self.returns, window.valid]

    @cached_property
    def arrays(self) -> list[Array]:
        """The same for the kernels."""
        return [column.numpy() for column in self.columns]


class InterleavedLearner(Learner):
    """Call `attach` once, and `begin` before each rollout. Local, unless gradients are averaged."""

    def attach(self, collector: Collector, mix: Callable[[], None] | None) -> None:
        """Learn from this collector: during its rollouts if there is a `mix` to call, which may call `forget`."""
        assert isinstance(collector.passes, Recomputation)
        self._collector, self._passes, self._mix = collector, collector.passes, mix
        collector.after_step = None if mix is None else self._after_step
        steps, epochs = self._config.rollout_steps, self._config.epochs
        # The steps after which the window moves, each with its epochs: several if there are more of them than steps.
        self._moves = np.bincount([math.ceil(steps * (epoch + 1) / epochs) for epoch in range(epochs)]).tolist()
        self._epoch: Epoch | None = None
        self._waiting: deque[torch.Tensor] = deque()
        self._steps_left = 0

    @cached_property
    def _scale(self) -> Array:
        """Decayed sums of squared advantages, and of their number."""
        return np.zeros(2)

    def state(self) -> dict[str, Array]:
        """The scale of advantages. The window is not kept: it fills again after a resume."""
        return {SCALE: self._scale}

    def restore(self, state: Mapping[str, Array]) -> None:
        """Take over what `state` gave, if it is there and sound."""
        found = state.get(SCALE)
        if found is not None and found.shape == (2,) and np.isfinite(found).all() and (found >= 0).all():
            self._scale[:] = found

    def forget(self) -> None:
        """Also drop the window and the rest of this rollout, which a policy that was not finite may have filled."""
        super().forget()
        self._scale[:] = 0
        self._waiting.clear()
        self._epoch, self._spoilt = None, True

    def begin(self, progress: float, *, measure: bool) -> None:
        """Fix the schedules for the next rollout."""
        self._learning_rate = self._begin(progress)
        self._clip_range = self._clip_at(progress)
        self._before = self._flat.data.clone() if measure else None
        self._found: list[Terms] = []
        self._seen, self._spoilt = 0, False

    def _after_step(self, step: int) -> None:
        assert self._mix is not None
        if self._moves[step] and not self._spoilt:
            newer = self._collector.transitions(self._seen, step)
            self._assess(newer.after(self._epoch.window if self._epoch else None, self._config.rollout_steps))
            self._waiting = deque(rows for _ in range(self._moves[step]) for rows in self._minibatches())
            ahead = self._moves[step + 1 :] + self._moves[1:]
            self._seen, self._steps_left = step, next(steps for steps, moves in enumerate(ahead, 1) if moves)
        due = round(len(self._waiting) / max(self._steps_left, 1))
        self._steps_left -= 1
        for _ in range(due):
            if self._waiting and self._learn(self._waiting.popleft()):
                self._waiting.clear()
            self._mix()
        if not due:
            self._mix()

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """Finish the update. Terms are means over its optimiser steps; `update_norm` includes its mixes."""
        if self._mix is None:
            window = self._collector.transitions(0, self._config.rollout_steps)
            for _ in range(self._config.epochs):
                self._assess(window)
                if any(self._learn(rows, last=self.supervisor.leaves_off()) for rows in self._minibatches()):
                    break
        self.updates += 1
        if not self._found:
            return Losses(UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN)
        means = mean_terms(self._found)
        if self._before is not None and (epoch := self._epoch):
            means["update_norm"] = torch.linalg.vector_norm(self._flat.data - self._before)
            means["explained_variance"] = explained_variance(epoch.values, epoch.returns, epoch.window.valid)
        return Losses(**means)

    @torch.no_grad()
    def _assess(self, window: Transitions) -> None:
        """Begin an epoch on `window`, with the values of the current critic."""
        config, kernels = self._config, self._collector.kernels
        if kernels is None:
            values = self._passes.values_of(window.observations, window.states, window.begins)
        else:
            values = kernels.values(window.observations)
        returns = lambda_returns(window, config.gamma, config.gae_lambda, values)
        advantages = (returns - values[:-1]) * window.valid
        counted = int(window.valid.sum())
        self._scale[:] *= 1 - min(counted / SCALE_ROWS, 1) / config.epochs
        self._scale[:] += float(advantages.double().square().sum()), counted
        advantages /= math.sqrt(self._scale[0] / max(self._scale[1], 1)) + 1e-8
        self._epoch = Epoch(window, values[:-1], returns, advantages, max(counted, 1) / advantages.numel())
        self._lap("loss")

    def _minibatches(self) -> list[torch.Tensor]:
        """Rows (n,) of the window for one epoch; with a core sequences (L, n). A part of a window has fewer."""
        assert self._epoch is not None
        window, shuffled = self._epoch.window, self._collector.shuffled
        steps, count = window.rewards.shape
        parts = min(math.ceil(self._config.minibatches * steps / self._config.rollout_steps), steps * count)
        if not window.states.shape[-1]:
            return list(shuffled(steps * count).tensor_split(parts))
        pieces = max(min(math.ceil(parts / count), steps // SHORTEST_SEQUENCE), 1)
        length, order = math.ceil(steps / pieces), shuffled(pieces * count)
        firsts = (order // count * length).clamp(max=steps - length) * count + order % count
        rows = firsts + count * torch.arange(length, device=order.device)[:, None]
        return list(rows.tensor_split(min(parts, len(order)), 1))

    def _learn(self, rows: torch.Tensor, *, last: bool = False) -> bool:
        """One optimiser step; whether the remaining ones are to be left out."""
        terms, limit = self._minibatch_gradient(rows), self._config.target_divergence
        self._lap("backward")
        ends = self._average(enough=last or (limit is not None and float(terms["policy_divergence"]) > limit))
        if not ends or not self._found:
            # A copy: on a GPU each step writes over the norm of the one before.
            terms["grad_norm"] = 1 * self._step(self._learning_rate, measure=False)["grad_norm"]
            self._found.append(terms)
            self._lap("optimiser")
        return ends

    def _minibatch_gradient(self, rows: torch.Tensor) -> Terms:
        assert self._epoch is not None
        epoch, config, weight = self._epoch, self._config, 1 / (rows.numel() * self._epoch.valid_share)
        if (kernels := self._collector.kernels) is not None:
            loss = weight, self._clip_range, config.value_weight, float(self._entropy_weight)
            return dict(kernels.gradient(epoch.arrays, rows.numpy(), loss))
        window = epoch.window
        actions, log_probs, advantages, returns, valid = (column.flatten(0, 1)[rows] for column in epoch.columns[1:])
        # An environment may have switched gradients off during the rollout.
        with torch.enable_grad():
            outputs, values = self._passes.evaluate(window.observations, window.states, window.begins, rows)
            now, entropies = self._collector.distribution.evaluate(outputs, actions)
            weights = config.value_weight, self._entropy_weight
            total, terms = clipped_loss(
                now - log_probs, advantages, returns - values, entropies, weight * valid, self._clip_range, *weights
            )
            self._backward(total)
        return terms


class GpuInterleavedLearner(InterleavedLearner, GpuLearner):
    """The same on a GPU, where the optimiser's step is a CUDA graph."""
