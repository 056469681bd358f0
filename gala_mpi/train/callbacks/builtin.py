"""The callbacks that settings ask for: progress, TensorBoard, gradient sketches, a return threshold. Local."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import ConfigError
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.decline import DeclineWarning
from gala_mpi.train.callbacks.memory_growth import MemoryGrowthWarning
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.rank import STUCK_FILES, Rank
from gala_mpi.train.records.monitor import Monitor, per_second
from gala_mpi.train.records.pace import Pace
from gala_mpi.train.result import Score
from gala_mpi.units import duration

if TYPE_CHECKING:
    from gala_mpi.train.records.curves import Curves

# For each transition. From here on SAC's gradient steps cost less than the steps that they save.
SLOW_STEP_S = 0.005
# A forecast measures at least so many steps of each simulator and so many seconds. It begins at the first step that
# ends after START_UP_S, which leaves out the ranks' first checkpoints and whatever a simulator does only once.
FORECAST_STEPS, FORECAST_S, START_UP_S = 2, 20.0, 10.0
# Shorter runs and updates are not worth a mention.
LONG_RUN_S, LONG_UPDATE_S = 600.0, 5.0


def builtin_callbacks(rank: Rank, *, verbose: bool) -> Iterator[Callback]:
    """Those of this run."""
    yield LeaseHolder(rank)
    yield DeclineWarning(rank.parts.run_table)
    yield MemoryGrowthWarning(rank)
    if verbose:
        yield ProgressDisplay(rank)
        yield Forecast(rank)
        yield SlowStepsHint(rank)
    if rank.config.record.tensorboard:
        yield TensorBoard(rank)
    if rank.config.record.sketch_gradients:
        yield GradientSketches(rank)
    if rank.config.run.stop_at_return is not None:
        yield StopAtReturn(rank)


class _OfRank(Callback):
    def __init__(self, rank: Rank) -> None:
        self._rank, self._run_table = rank, rank.parts.run_table


class LeaseHolder(_OfRank):
    """The logging rank renews the lease, also one that has taken over from a lost rank."""

    def on_poll(self, state: TrainingState) -> None:
        """Hold it from now on, if this is that rank."""
        if self._run_table.logging_rank == state.rank:
            self._rank.setup.lease.hold()


class _Display(_OfRank, ABC):
    """Shows the whole run on the logging rank, which may change in the middle of it."""

    _view: Monitor | Curves | None = None

    @abstractmethod
    def _open(self, every_s: float, total_steps: int) -> Monitor | Curves: ...

    def on_start(self, state: TrainingState) -> None:
        # What it needs is loaded before the first update, not in it.
        self.on_poll(state)

    def on_poll(self, state: TrainingState) -> None:
        if self._run_table.logging_rank != state.rank:
            return
        self._view = self._view or self._open(state.config.record.progress_every_s, state.total_steps)
        if self._view.due():
            with self._rank.limit(STUCK_FILES):
                self._view.show(self._run_table.overview())

    def close(self) -> None:
        if self._view is not None:
            with self._rank.limit(STUCK_FILES):
                self._view.close(self._run_table.overview())


class ProgressDisplay(_Display):
    """The line of progress."""

    _first = math.nan

    def on_poll(self, state: TrainingState) -> None:
        """Note the steps, also between two lines."""
        if self._view is not None:
            self._pace.note(time.monotonic(), self._run_table.total_steps)
        super().on_poll(state)

    def _open(self, every_s: float, total_steps: int) -> Monitor:
        rank = self._rank
        self._pace = Pace(time.monotonic(), self._run_table.total_steps, rank.simulators.count * rank.setup.comm.size)
        return Monitor(rank.config.run, every_s, rank.position.zero_s + rank.origin.time_s, self._pace, self._rewards)

    def on_update(self, state: TrainingState) -> None:
        """Keep the reward of the policy before it has learned."""
        if "policy_loss" not in self._rank.position.metrics or math.isnan(self._first):
            self._first = self._reward()

    def _reward(self) -> float:
        return float(self._rank.position.metrics.get("reward_per_step", math.nan))

    def _rewards(self) -> str:
        return "" if math.isnan(self._first) else f"reward per step {self._reward():.4g} (at first {self._first:.4g})"


class Forecast(_OfRank):
    """Rank 0 says once how long the budget will take."""

    _done, _steps = False, 0
    _since: tuple[float, int] | None = None

    def on_start(self, state: TrainingState) -> None:
        """Note where this start begins."""
        self._begin_s, self._steps = state.time_s, self._rank.position.paid_steps

    def on_poll(self, state: TrainingState) -> None:
        """Right after a step of its own, which it takes for those of all ranks: their counts arrive later."""
        rank, before = self._rank, self._steps
        if self._done or state.rank or (steps := rank.position.paid_steps) == before:
            return
        self._steps, now_s = steps, state.time_s
        if now_s - self._begin_s < START_UP_S:
            return
        self._since = since_s, since_steps = self._since or (now_s, steps)
        if steps - since_steps < FORECAST_STEPS * rank.simulators.count or now_s - since_s < FORECAST_S:
            return
        self._done, speed = True, (steps - since_steps) * state.size / (now_s - since_s)
        taken = (steps - rank.origin.agent_steps - rank.origin.under_way) * state.size
        left_s = (state.config.run.total_steps - rank.origin.total_steps - taken) / speed
        rollout_s = rank.simulators.count * state.config.learner.rollout_steps * state.size / speed
        if left_s > LONG_RUN_S:
            each = f", and each update {duration(rollout_s)}" if rollout_s > LONG_UPDATE_S else ""
            output.say(f"forecast: at {per_second(speed)} the rest of the budget takes {duration(left_s)}{each}")


class SlowStepsHint(_OfRank):
    """Rank 0 points to an algorithm that needs fewer steps, once."""

    _done = False

    def on_poll(self, state: TrainingState) -> None:
        """If the last steps were all slow, and that algorithm could take this run."""
        simulators, step_s = self._rank.simulators, min(self._rank.handover.step_s)
        if self._done or state.rank or step_s < SLOW_STEP_S * simulators.count / len(simulators.groups):
            return
        self._done = True
        if (name := spec_for(state.config.learner.algorithm).fewer_steps_with) is None:
            return
        with suppress(ConfigError):
            spec_for(name).check(state.config)
            spec_for(name).check_spaces(state.config, simulators.observations, simulators.actions)
            cost = step_cost(step_s, simulators.count // len(simulators.groups), simulators.agents)
            output.say(f"hint: {cost}; --algorithm {name} often needs far fewer steps")


def step_cost(together_s: float, rows: int, agents: int) -> str:
    """What one step of the budget takes, where a call that gives so many `rows` takes `together_s`."""
    each = f"a step takes {together_s / rows:.2g} s"
    if rows == 1:
        return each
    return f"{each} ({together_s:.2g} s for all {rows:,} {'simulators' if agents == 1 else 'agents'} together)"


class TensorBoard(_Display):
    """--tensorboard."""

    def _open(self, every_s: float, total_steps: int) -> Curves:
        from gala_mpi.train.records.curves import Curves

        return Curves(self._rank.setup.info.folder / "tensorboard" / "live", every_s, total_steps, self._rank.metrics)


class GradientSketches(_OfRank):
    """--sketch-gradients."""

    def on_gradient(self, state: TrainingState) -> None:
        """Sketch it, if that is due."""
        self._rank.metrics.sketch_gradient_if_due(state.time_s, state.update + 1)


class StopAtReturn(_OfRank):
    """--stop-at-return."""

    _due = False

    def on_episode(self, state: TrainingState, episode: object) -> None:
        """The mean has changed."""
        self._due = state.config.run.eval_every is None

    def on_update(self, state: TrainingState) -> None:
        """Without evaluations, the mean of the progress line decides, once lucky or short episodes cannot."""
        due, self._due = self._due, False
        if due and (seen := self._run_table.overview()).decisive:
            self._judge(state, "mean", seen.mean_return)

    def on_evaluation(self, state: TrainingState, score: Score) -> None:
        """With evaluations, they alone decide. One whose episodes were cut short or have failed ends no run."""
        if not score.cut and not kind_of(state.config.environment).has_failed(score.values):
            self._judge(state, "evaluation", score.mean_return)

    def _judge(self, state: TrainingState, kind: str, value: float) -> None:
        if (threshold := state.config.run.stop_at_return) is not None and value >= threshold:
            state.stop(f"{kind} return {value:g} reached --stop-at-return {threshold:g}")
