"""An off-policy algorithm on one rank: when it acts, shares transitions, learns and mixes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import cast

import numpy as np
import torch

from gala_mpi.envs.environments import Episode, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.learning.algorithms.base import Algorithm, Context, Earlier, Prediction, Saved, Update
from gala_mpi.learning.algorithms.off_policy.collection import Collection
from gala_mpi.learning.algorithms.off_policy.credit import Credit
from gala_mpi.learning.algorithms.off_policy.heuristics import HEURISTICS
from gala_mpi.learning.algorithms.off_policy.learner import OffPolicyLearner
from gala_mpi.learning.algorithms.off_policy.pace import Pace
from gala_mpi.learning.algorithms.off_policy.replay import Replay, capacity
from gala_mpi.learning.algorithms.off_policy.scales import Scales
from gala_mpi.learning.policies.normalisation import NormalisedSimulators

# An update that catches up with stored transitions has at most so many gradient steps.
CATCH_UP_STEPS = 128
# The metric `reward_per_step` is the mean of so many rewards.
RECENT_REWARDS = 256


class OffPolicyAlgorithm(Algorithm):
    """Fills a replay with the whole job's transitions, and paces the learner that `make_learner` gives.

    Local, unless gradients are averaged. It is the `Agent` of its `Collection`.
    """

    def __init__(self, context: Context, make_learner: Callable[[Context, Replay, Scales], OffPolicyLearner]) -> None:
        config = context.config
        simulators = cast(NormalisedSimulators, context.simulators)
        self._context = context
        self._controls = context.controls
        self._uses_allreduce = config.exchange.exchange == "allreduce"
        self._mixes = config.interleaves(context.ranks)
        self._sharing_ranks = config.sharing(context.ranks)

        self._pace = Pace(config)
        self._collection = Collection(context, self, in_lockstep=self._pace.is_fixed)
        row_type = self._collection.row_type
        self._no_rows = np.zeros(0, row_type)
        self._replay = Replay(row_type, capacity(row_type, config.learner.replay_mb))
        self._scales = Scales(simulators.normaliser, context.statistics, simulators.actions)
        self._credit = Credit(Earlier([], self._no_rows, 0, 0), self._replay)
        self.learner = make_learner(context, self._replay, self._scales)
        self.optimisers = self.learner.optimisers
        self.engine = self.learner.engine

        self._stop_requested = False
        self._unreported_steps = 0
        self._unreported_episodes: list[Episode] = []

    def refill(self, load: Callable[[], Earlier]) -> None:
        earlier = load()
        self.learner.inherited = earlier.inherited
        self._credit = Credit(earlier, self._replay)
        self._pace.begin(self._credit.stored_steps, self._credit.unlearned_steps)

    def start(self, seed: int, generator: torch.Generator, dtype: torch.dtype) -> None:
        self.learner.generator = np.random.default_rng(generator.initial_seed())
        self.learner.reset()
        self._context.simulators.reset(seed)

    def advance(self, progress: float, *, measure: bool) -> Update:
        # This cannot happen sooner, because a checkpoint replaces the statistics.
        self._credit.count_in(self._scales)
        steps_before = self.learner.steps
        with self._controls.collecting():
            if self.behind:
                self._catch_up(progress)
            else:
                self.learner.follow_schedules(progress, self._pace.transitions)
                for _ in range(self._context.config.learner.rollout_steps):
                    self._collection.step()
        if self._uses_allreduce and self.learner.steps == steps_before:
            # Statistics and requests to stop travel with the gradient.
            self._context.model.flat.grad.zero_()
            self._controls.average_gradient()
        return self._report()

    def finish(self) -> Update | None:
        if not self._collection.has_steps_under_way:
            return None
        with self._controls.collecting():
            self._collection.finish()
        return self._report()

    def act(self, observations: Array) -> Array:
        """Choose actions (N, k) for raw observations (N, ...)."""
        actions = self.learner.act(self._scales.observations(observations))
        self._context.stopwatch.lap("forward")
        return actions

    def take_steps(self, steps: list[Step]) -> None:
        """Count the simulators' finished steps, and share their transitions."""
        self._context.stopwatch.lap("emulator")
        count = sum(len(step.rewards) for step in steps)
        self._unreported_steps += count
        self._unreported_episodes += [episode for step in steps for episode in step.episodes]
        self._pace.count_estimated(count * self._sharing_ranks * self._controls.share())
        self._share(self._joined(*(cast(Array, step.transitions) for step in steps)))

    def receive(self) -> None:
        """Take in the transitions that other ranks have sent."""
        self._share(self._no_rows)

    def learn(self, has_time: Callable[[], bool], last_step: float = math.inf) -> None:
        """Take the floor's gradient steps, up to `last_step`. While there is time, take more, up to the cap."""
        if not self._pace.has_enough_data:
            return
        while not self._stop_requested:
            is_owed = self.learner.steps < min(self._pace.required_steps, last_step)
            if not is_owed and not (self.learner.steps < self._pace.allowed_steps and has_time()):
                return
            self._gradient_step()

    def _gradient_step(self) -> None:
        learner = self.learner
        if self._mixes and learner.steps % HEURISTICS.mix_every == 0 and self._controls.mix():
            self.forget()
        if len(self._replay):
            learner.differentiate()
        else:
            # Under all-reduce a rank takes part even if all its steps so far were broken.
            self._context.model.flat.grad.zero_()
        self._context.stopwatch.lap("backward")
        self._stop_requested = self._controls.average_gradient()
        learner.descend()
        learner.steps += 1
        self._context.stopwatch.lap("optimiser")
        if learner.steps % HEURISTICS.share_every == 0 and not self._uses_allreduce:
            self.receive()
            self._stop_requested = self._controls.should_stop()

    def _catch_up(self, progress: float) -> None:
        """Learn from stored transitions, at the learning rate that those steps would have had."""
        late_steps = self._pace.backlog(self.learner.steps) * self._context.ranks / self._sharing_ranks
        progress_then = max(progress - late_steps / self._context.config.run.total_steps, 0)
        self.learner.follow_schedules(progress_then, self._pace.transitions)
        self.learn(lambda: False, last_step=self.learner.steps + CATCH_UP_STEPS)

    def _share(self, own: Array) -> None:
        """Send this rank's new transitions, and add them and those that have arrived to the replay."""
        rows = self._joined(self._controls.trade(own), own)
        if len(rows):
            ages = self._replay.add(rows)
            self._scales.count(rows, ages)
            self._pace.count_received(len(rows))
        self._context.stopwatch.lap("exchange")

    def _joined(self, *parts: Array) -> Array:
        # np.concatenate compares the fields in Python, which takes longer than a small gradient step.
        return np.frombuffer(b"".join(part.tobytes() for part in parts), self._no_rows.dtype)

    def _report(self) -> Update:
        metrics = self.learner.metrics | {
            "reward_per_step": self._replay.recent_reward(RECENT_REWARDS),
            "replay_ratio": self.learner.steps / max(self._pace.credited_transitions, 1),
            "replay_transitions": len(self._replay),
            "missed_transitions": self._controls.missed(),
        }
        update = Update(self._unreported_steps, self._unreported_episodes, metrics)
        self._unreported_steps = 0
        self._unreported_episodes = []
        return update

    @property
    def behind(self) -> bool:
        if self.learner.steps >= self._pace.catch_up_steps:
            return False
        # The very last steps of a finished run are no reason to change a policy that may be in use.
        return not self._credit.has_kept_up or self._controls.progress() < 1

    @property
    def growing_bytes(self) -> int:
        return self._replay.used_bytes

    @property
    def prediction(self) -> Prediction | None:
        return self.learner.prediction

    def change_environment(self) -> None:
        self._scales.change_environment()

    def interruption_lines(self) -> list[str]:
        """An interruption costs no step, as each is stored at once."""
        return []

    def why_steps_are_lost(self, *, exited_cleanly: bool) -> str:
        return "their transitions are not on disk; a shorter --flush-every-s loses fewer"

    def state(self) -> dict[str, Array]:
        backlog = int(self._pace.backlog(self.learner.steps))
        keeps_up = self._pace.has_enough_data and not self.behind
        return self.learner.state() | self._credit.state(backlog, keeps_up=keeps_up)

    def restore(self, saved: Saved) -> bool:
        self.learner.reset()
        self.learner.restore(saved.of_parameters)
        self._credit.restore(saved.of_parameters)
        self._pace.begin(self._credit.stored_steps, self._credit.unlearned_steps)
        return False

    def forget(self) -> None:
        super().forget()
        self.learner.reset()
