"""Interleaved PPO: optimiser steps spread through the rollout, with a chance to mix after each.

Ranks are not in step, so one that learned in a burst would find its neighbours simulating, and overfit its own few
rows. Here the last T steps form a sliding window. `epochs` times a rollout the window moves on, its advantages are
computed anew, and its minibatches are spread over the simulator steps until the next move. A step of the simulators
without an optimiser step gets a mix too: the closer the ranks stay, the more they learn as one large batch would.

Without gossip the same epochs run after the rollout, so that an all-reduce waits for the simulators only once.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import TypeAlias

import numpy as np
import torch

from gala_mpi.learning.algorithms.on_policy.learner import Losses
from gala_mpi.learning.algorithms.on_policy.returns import lambda_returns
from gala_mpi.learning.algorithms.ppo.heuristics import AdvantageScale, sequences_per_trajectory
from gala_mpi.learning.algorithms.ppo.learner import ProximalLearner
from gala_mpi.learning.algorithms.ppo.losses import Samples, total_loss
from gala_mpi.learning.rollout import unfinished
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.engine import Array, Minibatch, Terms
from gala_mpi.learning.rollout.rollout import Rollout
from gala_mpi.learning.rollout.transitions import Transitions

# In checkpoints: the scale of advantages, the window, and the counters that belong to it.
SCALE = "advantage_scale"
WINDOW = "window"
COUNTERS = "window.counters"
# On a CPU an array, which is much quicker to split and to hand to the kernels.
Rows: TypeAlias = torch.Tensor | Array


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
        """What the loss reads of each row, in the order of a `Minibatch`."""
        window = self.window
        return [window.observations[:-1], window.actions, window.log_probs, self.advantages, self.returns, window.valid]

    @cached_property
    def arrays(self) -> list[Array]:
        """The same for the kernels."""
        return [column.numpy() for column in self.columns]


@dataclass(eq=False)
class InterleavedLearner(ProximalLearner):
    """Learns within `collect` if it `mixes`, else in `update`, whose rollout must come from `collect`."""

    mixes: bool = False
    discount: Callable[[float], float] | None = None
    """Of the share of the budget that is spent; by default `gamma` throughout."""

    def __post_init__(self) -> None:
        super().__post_init__()
        steps = self.config.rollout_steps
        epochs = self.config.epochs
        # The steps after which the window moves, each with its epochs: several if there are more of them than steps.
        self._moves = np.bincount([math.ceil(steps * (epoch + 1) / epochs) for epoch in range(epochs)]).tolist()
        self._epoch: Epoch | None = None
        self._window: Transitions | None = None
        self._pending_minibatches: deque[Rows] = deque()
        # The step of this rollout with which the window ends.
        self._window_end = 0
        # The steps until the window's next move.
        self._steps_to_move = 0
        # The minibatches that were still to come at a checkpoint, and are drawn anew.
        self._minibatches_to_redraw = 0
        self._scale = AdvantageScale(epochs)

    def state(self) -> dict[str, Array]:
        """The scale of advantages, and the window if the collector keeps rollouts."""
        if self._window is None or not self._collector.saves_partial_rollout:
            return {SCALE: self._scale.sums}
        counters = [
            len(self._window.rewards),
            self._window_end,
            self._steps_to_move,
            self._minibatches_to_redraw or len(self._pending_minibatches),
        ]
        kind = self._collector.kind(self.mixes)
        window = unfinished.packed(WINDOW, vars(self._window))
        return {SCALE: self._scale.sums, COUNTERS: np.array([*counters, *kind], np.int64), **window}

    def restore(self, state: Mapping[str, Array]) -> None:
        """Take over what `state` gave, if it is there and valid."""
        found = state.get(SCALE)
        if found is not None and found.shape == (2,) and np.isfinite(found).all() and (found >= 0).all():
            self._scale.sums[:] = found

    def resume(self, collector: Collector, state: Mapping[str, Array], *, reset: bool) -> None:
        """The rollout under way, and the window with the minibatches that were still to come."""
        self._collector = collector
        collector.resume(state, drifting=self.mixes, reset=reset)
        steps, window_end, steps_to_move, to_redraw, *kind = unfinished.counts(state, COUNTERS, 6) or [0] * 4
        if not (
            0 < steps <= self.config.rollout_steps
            and window_end <= collector.steps
            and kind == collector.kind(self.mixes)
        ):
            return
        like = vars(collector.transitions(0, steps))
        choices = collector.choices
        if (found := unfinished.unpacked(WINDOW, state, like, choices)) is not None:
            self._window = Transitions(**found)
            self._window_end = window_end
            self._steps_to_move = steps_to_move
            self._minibatches_to_redraw = to_redraw
            if reset and window_end == collector.steps:
                self._window.truncate(collector.rereading.values_of)

    def forget(self) -> None:
        """Also drop the window and the rest of this rollout, which a policy that was not finite may have filled."""
        super().forget()
        self._scale.sums[:] = 0
        self._pending_minibatches.clear()
        self._epoch = None
        self._window = None
        self._discards_rollout = True

    def collect(self, collector: Collector, progress: float, *, measure: bool) -> Rollout:
        """Take a rollout, and learn meanwhile if it mixes."""
        self._open(progress, measure)
        self._gamma = self.discount(progress) if self.discount else self.config.gamma
        self._collector = collector
        self._passes = collector.rereading
        self._discards_rollout = False
        if self._window is not None and self._minibatches_to_redraw:
            self._begin_epoch(self._window)
            self._pending_minibatches = deque(self._minibatches()[: self._minibatches_to_redraw])
            self._minibatches_to_redraw = 0
        rollout = collector.collect(self._after_step if self.mixes else None)
        self._window_end = 0
        if self._discards_rollout:
            collector.forget()
        return rollout

    def _mix(self) -> None:
        if self.controls.mix():
            self.forget()

    def _after_step(self, step: int) -> None:
        if self._moves[step] and not self._discards_rollout:
            self._window = self._collector.transitions(self._window_end, step).after(
                self._window, self.config.rollout_steps
            )
            self._begin_epoch(self._window)
            self._pending_minibatches = deque(rows for _ in range(self._moves[step]) for rows in self._minibatches())
            ahead = self._moves[step + 1 :] + self._moves[1:]
            self._window_end = step
            self._steps_to_move = next(steps for steps, moves in enumerate(ahead, 1) if moves)
        due = round(len(self._pending_minibatches) / max(self._steps_to_move, 1))
        self._steps_to_move -= 1
        for _ in range(due):
            if self._pending_minibatches and self._learn(self._gradient(self._pending_minibatches.popleft())):
                self._pending_minibatches.clear()
            self._mix()
        if not due:
            self._mix()

    def update(self, rollout: Rollout, progress: float, *, measure: bool) -> Losses:
        """Finish the update. Terms are means over its optimiser steps; `update_norm` includes its mixes."""
        if not self.mixes:
            window = self._collector.transitions(0, self.config.rollout_steps)
            for _ in range(self.config.epochs):
                self._begin_epoch(window)
                gradients = map(self._gradient, self._minibatches())
                if any(self._learn(terms, last=self.controls.should_stop()) for terms in gradients):
                    break
        epoch = self._epoch
        return self._close(None if epoch is None else (epoch.values, epoch.returns, epoch.window.valid))

    @torch.no_grad()
    def _begin_epoch(self, window: Transitions) -> None:
        """Begin an epoch on `window`, with the values of the current critic."""
        config = self.config
        values = self._passes.values_of(window.observations, window.states, window.begins)
        returns = lambda_returns(window, self._gamma, config.gae_lambda, values)
        advantages = self._scale.scaled((returns - values[:-1]) * window.valid, window.valid)
        valid_share = max(int(window.valid.sum()), 1) / advantages.numel()
        self._epoch = Epoch(window, values[:-1], returns, advantages, valid_share)
        self._lap("loss")

    def _minibatches(self) -> list[Rows]:
        """Rows (n,) of the window for one epoch; with a core sequences (L, n). A part of a window has fewer."""
        assert self._epoch is not None
        window = self._epoch.window
        shuffled = self._collector.shuffled
        steps, count = window.rewards.shape
        parts = min(math.ceil(self.config.minibatches * steps / self.config.rollout_steps), steps * count)
        if not window.states.shape[-1]:
            order = shuffled(steps * count)
            size, longer = divmod(steps * count, parts)
            drawn = order.numpy() if order.is_cpu else order
            ends = [part * size + min(part, longer) for part in range(parts + 1)]
            return [drawn[begin:end] for begin, end in pairwise(ends)]
        pieces = sequences_per_trajectory(steps, count, parts)
        length = math.ceil(steps / pieces)
        order = shuffled(pieces * count)
        firsts = (order // count * length).clamp(max=steps - length) * count + order % count
        rows = firsts + count * torch.arange(length, device=order.device)[:, None]
        return list(rows.tensor_split(min(parts, len(order)), 1))

    def _gradient(self, rows: Rows) -> Terms:
        epoch = self._epoch
        assert epoch is not None
        weight = 1 / (math.prod(rows.shape) * epoch.valid_share)
        return self._passes.gradient(
            self.flat.grad,
            lambda: self._loss(epoch, torch.as_tensor(rows), weight),
            lambda: Minibatch(epoch.arrays, np.asarray(rows), (weight, *self._coefficients)),
        )

    def _loss(self, epoch: Epoch, rows: torch.Tensor, weight: float) -> tuple[torch.Tensor, Terms]:
        window = epoch.window
        actions, log_probs, advantages, returns, valid = (column.flatten(0, 1)[rows] for column in epoch.columns[1:])
        outputs, values = self._passes.evaluate(window.observations, window.states, window.begins, rows)
        new_log_probs, entropies = self._collector.distribution.evaluate(outputs, actions)
        samples = Samples(
            log_ratios=new_log_probs - log_probs,
            advantages=advantages,
            value_errors=returns - values,
            entropies=entropies,
            weights=weight * valid,
            mean_actions=outputs if actions.is_floating_point() else None,
        )
        return total_loss(samples, self._coefficients)
