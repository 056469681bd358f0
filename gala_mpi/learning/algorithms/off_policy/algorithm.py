"""SAC on one rank: when it acts, trades transitions, learns and mixes.

Simulators in the rank's own process take turns with the learner. Workers and solvers compute while it learns, and each
gets its next action as soon as it is done. With a fixed replay ratio they step together, so timing decides nothing.
"""

from __future__ import annotations

import math
import time
import zlib
from collections.abc import Callable
from functools import partial
from typing import cast

import numpy as np
import torch

from gala_mpi.envs.background import Background
from gala_mpi.envs.environments import Episode, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.transitions import Transcriber, transition_type
from gala_mpi.learning.algorithms.base import Algorithm, Context, Earlier, Saved, Update
from gala_mpi.learning.algorithms.off_policy import heuristics
from gala_mpi.learning.algorithms.off_policy.pace import Quota
from gala_mpi.learning.algorithms.off_policy.replay import Replay, capacity
from gala_mpi.learning.algorithms.off_policy.scales import Scales
from gala_mpi.learning.algorithms.sac.learner import Learner
from gala_mpi.learning.policies.normalisation import NormalisedSimulators

# In checkpoints: the target networks, the steps that are yet to be learned from, and a checksum of each prior source.
TARGETS, BACKLOG, SOURCES = "targets", "backlog", "sources"
# In gradient steps.
CATCH_UP = 128
IDLE_S = 0.05
RECENT_REWARDS = 256


class SoftActorCritic(Algorithm):
    """See `Algorithm`."""

    def __init__(self, context: Context) -> None:
        config, shown = context.config, cast(NormalisedSimulators, context.simulators)
        self._context, self._config, self._controls = context, config.learner, context.controls
        self._attended, self._simulators = shown.raw, context.unattended or shown.raw
        row = transition_type(shown.observations, shown.actions)
        self._transcriber = self._simulators.transcriber = self._simulators.transcriber or Transcriber(row, shown.count)
        self._heuristics = heuristics.HEURISTICS
        self._nothing = np.zeros(0, row)
        self._replay = Replay(row, capacity(row, config.learner.replay_mb))
        self._scales = Scales(shown.normaliser, context.statistics, shown.actions)
        self._learner = Learner(context, self._replay, self._scales)
        self.optimisers, self.engine = self._learner.optimisers, self._learner.gradients.name
        floor, self._in_step = config.learner.replay_ratio, config.exchange.exchange == "allreduce"
        self._quota = Quota(floor, floor if self._in_step else config.learner.replay_ratio_max or floor)
        self._ranks, self._mixes = config.sharing(context.ranks), config.interleaves(context.ranks)
        self._earlier = self._uncredited = self._caught_up_at = 0
        self._uncounted, self._sources, self._ends = Earlier([], self._nothing, 0, 0), list[int](), False
        self._steps, self._episodes = 0, list[Episode]()
        # The ages of the stored transitions, until those are counted. Prior data goes by its checksum.
        self._prior_ages: dict[int, Array] = {}
        self._own_ages: Array = np.zeros(0, np.uint8)

    def start(self, seed: int, generator: torch.Generator, dtype: torch.dtype) -> None:
        self._learner.generator = np.random.default_rng(generator.initial_seed())
        self._learner.reset_targets()
        self._context.simulators.reset(seed)

    def change_environment(self) -> None:
        self._scales.change_environment()

    def refill(self, earlier: Earlier) -> None:
        self._prior_ages = {zlib.crc32(rows.data): self._replay.pin(rows) for rows in earlier.prior}
        self._own_ages = self._replay.add(earlier.own)
        self._earlier, self._sources = (
            earlier.steps + self._replay.pinned,
            [zlib.crc32(rows.data) for rows in earlier.prior],
        )
        self._credit(earlier)

    def _credit(self, new: Earlier) -> None:
        """Owe gradient steps for the transitions on disk that no checkpoint has learned from."""
        self._uncounted, steps = new, new.unlearned + sum(map(len, new.prior))
        self._quota.estimated = self._quota.received = credited = max(
            min(steps, self._earlier, self._heuristics.most_credited_steps), 0
        )
        self._uncredited = self._earlier - credited
        self._caught_up_at = self._quota.must if self._earlier >= self._config.learning_starts else 0

    @property
    def behind(self) -> bool:
        return self._learner.steps < self._caught_up_at

    @property
    def _backlog(self) -> float:
        return max(self._quota.must - self._learner.steps, 0) / self._quota.floor

    def advance(self, progress: float, *, measure: bool) -> Update:
        if (new := self._uncounted).steps or new.prior:
            # Only now, as a checkpoint replaces the statistics.
            for rows in filter(len, new.prior):
                self._scales.count(rows, self._prior_ages[zlib.crc32(rows.data)])
            if len(unlearned := new.own[::-1][: new.unlearned]):
                self._scales.count(unlearned, self._own_ages[::-1][: new.unlearned])
            self._uncounted = Earlier([], self._nothing, 0, 0)
        before, background = self._learner.steps, self._simulators.background
        with self._controls.collecting():
            if self.behind:
                # At the learning rate that these steps would have had, and before any other is paid for.
                late = self._backlog * self._context.ranks / self._ranks / self._context.config.run.total_steps
                self._learner.follow(max(progress - late, 0), self._transitions)
                self._learn(lambda: False, until=before + CATCH_UP)
            else:
                self._learner.follow(progress, self._transitions)
                for _ in range(self._config.rollout_steps):
                    self._overlap(background) if background else self._take_turns()
                    self._controls.poll()
        if self._in_step and self._learner.steps == before:
            # Statistics and requests to stop travel with the gradient.
            self._context.model.flat.grad.zero_()
            self._controls.average_gradient()
        return self._update()

    def finish(self) -> Update | None:
        if not (background := self._simulators.background) or not background.running:
            return None
        with self._controls.collecting():
            while not background.ready(True):
                self._idle(background, True)
            self._absorb([step for _, step in background.collect()])
        return self._update()

    @property
    def _transitions(self) -> float:
        return self._uncredited + max(self._quota.estimated, self._quota.received)

    def _update(self) -> Update:
        metrics = self._learner.metrics | {
            "reward_per_step": self._replay.recent_reward(RECENT_REWARDS),
            "replay_ratio": self._learner.steps / max(self._quota.estimated, self._quota.received, 1),
            "replay_transitions": len(self._replay),
            "missed_transitions": self._controls.missed(),
        }
        update = Update(self._steps, self._episodes, metrics)
        self._steps, self._episodes = 0, []
        return update

    @torch.no_grad()
    def _act(self) -> Array:
        """For all simulators. The rows of those that are running mean nothing."""
        actor, seen = self._context.model.actor, self._scales.observations(self._transcriber.shown.copy())
        noise = torch.from_numpy(
            self._learner.generator.standard_normal((len(seen), actor.distribution.noise), np.float32)
        )
        actor.distribution.choose(actor(torch.from_numpy(seen))[0], noise, actions := torch.empty_like(noise))
        self._context.stopwatch.lap("forward")
        return actions.numpy()

    def _take_turns(self) -> None:
        actions, simulators, began_s = self._act(), self._attended, time.monotonic()
        steps = [simulators.step(actions[simulators.rows(group)], group) for group in range(len(simulators.groups))]
        until_s = (
            1 + self._heuristics.spare_time_share
        ) * time.monotonic() - self._heuristics.spare_time_share * began_s
        self._absorb(steps)
        self._learn(lambda: time.monotonic() < until_s)

    def _overlap(self, background: Background[Step]) -> None:
        actions, simulators = self._act(), self._simulators
        for group in range(len(simulators.groups)):
            if group not in background.running:
                background.begin(group, partial(simulators.step, actions[simulators.rows(group)], group))
        together = self._quota.cap == self._quota.floor

        def running() -> bool:
            return not background.ready(together)

        self._learn(running)
        while running():
            self._idle(background, together)
            self._trade(self._nothing)
            self._learn(running)
        self._absorb([step for _, step in background.collect()])

    def _idle(self, background: Background[Step], together: bool) -> None:
        background.wait(together, IDLE_S)
        self._context.stopwatch.lap("emulator")
        self._controls.poll()

    def _absorb(self, steps: list[Step]) -> None:
        self._context.stopwatch.lap("emulator")
        count = sum(len(step.rewards) for step in steps)
        self._steps += count
        self._episodes += [episode for step in steps for episode in step.episodes]
        self._quota.estimated += count * self._ranks * self._controls.share()
        self._trade(self._joined(*(cast(Array, step.transitions) for step in steps)))

    def _joined(self, *parts: Array) -> Array:
        # np.concatenate compares the fields in Python, which takes longer than a small gradient step.
        return np.frombuffer(b"".join(part.tobytes() for part in parts), self._nothing.dtype)

    def _trade(self, own: Array) -> None:
        if len(rows := self._joined(self._controls.trade(own), own)):
            self._scales.count(rows, self._replay.add(rows))
            self._quota.received += len(rows)
        self._context.stopwatch.lap("exchange")

    def _learn(self, has_time: Callable[[], bool], until: float = math.inf) -> None:
        """Take the gradient steps of the floor, and more while there is time, up to the cap."""
        learner, quota, controls = self._learner, self._quota, self._controls
        if self._transitions < self._config.learning_starts:
            return
        while not self._ends and (learner.steps < min(quota.must, until) or (learner.steps < quota.may and has_time())):
            if self._mixes and learner.steps % self._heuristics.mix_every == 0 and controls.mix():
                self.forget()
            self._ends = learner.step()
            if learner.steps % self._heuristics.share_every == 0 and not self._in_step:
                self._trade(self._nothing)
                self._ends = controls.should_stop()

    def state(self) -> dict[str, Array]:
        # Before the first update the statistics lack the new sources, so those stay new.
        waiting = self._uncounted.prior
        sources = set(self._sources) - {zlib.crc32(rows.data) for rows in waiting}
        backlog = self._uncounted.unlearned if waiting else int(self._backlog)
        return {
            TARGETS: self._learner.targets.numpy(),
            BACKLOG: np.array([backlog]),
            SOURCES: np.array(sorted(sources), np.int64),
        }

    def restore(self, saved: Saved) -> bool:
        own, stored = self._learner.targets.numpy(), saved.of_parameters.get(TARGETS)
        self._learner.reset_targets()
        if stored is not None and stored.shape == own.shape and np.isfinite(stored).all():
            own[:] = stored
        if (backlog := saved.of_parameters.get(BACKLOG)) is not None and backlog.dtype == np.int64:
            earlier, known = self._uncounted, saved.of_parameters.get(SOURCES, ())
            prior = [rows for rows, source in zip(earlier.prior, self._sources, strict=True) if source not in known]
            self._credit(earlier._replace(prior=prior, unlearned=earlier.unlearned + int(backlog.sum())))
        return False

    def forget(self) -> None:
        super().forget()
        self._learner.reset_targets()
