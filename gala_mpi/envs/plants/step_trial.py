"""The trial that finds a solver step at which a task's plant has converged.

Some plants take one explicit step, however long, and give wrong numbers without any error. Any plant holds the values
of a series during a step. So the same episodes are played with ever shorter steps, until that changes nothing more.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.plant import PlantFailedError, StepLimits
from gala_mpi.envs.plants.plant_env import FAILED, Array, PlantEnv
from gala_mpi.envs.plants.wiring import Task
from gala_mpi.user_code import SimulatorError

PERIODS = 40
PERIODS_PER_EPISODE = 20
MOST_EPISODES = 8
# The episodes' random actions cover these shares of their ranges in turn, around the initial actions. The small ones
# are reached if the plant fails early under the others.
ACTION_SPREADS = (0.5, 1.0, 0.1, 0.01)
MOST_SUBSTEPS = 2**15
# The share of its range by which a signal may change with a quarter of the step. Euler's error is 4/3 of that.
TOLERANCE = 0.005
# A step that the task names is its author's balance of speed and accuracy, so only a larger error overrules it.
NAMED_STEP_TOLERANCE = 0.05
# The largest difference between two noisy runs seldom exceeds this multiple of that between two others.
NOISE_MARGIN = 2
FIXED_STEP_HINT = "write the step at which it is meant to run as fixed_step in [fmu]"


class NoStepError(ValueError):
    """The trial has found no solver step at which the plant's results can be trusted."""


@dataclass(frozen=True)
class _Response:
    """What a plant has done in the trial's episodes.

    Attributes:
        values: The observations and the reward, with a row for each period that did not fail.
        lengths: The number of rows of each episode.
    """

    values: Array
    lengths: list[int]


def find_substeps(task: Task, limits: StepLimits, instance: Instance, limit_s: float) -> int:
    """Find the number of solver steps in a period at which the plant has converged.

    Args:
        task: Its own step is the longest that is tried.
        limits: What the plant declares about its steps. It must have no fixed one.
        instance: The simulator whose folder the trial uses. It must not be open.
        limit_s: The time after which the trial gives up.

    Raises:
        NoStepError: If the plant does not converge.
        ConfigError: If it cannot be opened.
    """
    # An evaluation must find the same step as training.
    trial = _Trial(task, dataclasses.replace(instance, evaluation=False), limit_s)
    named = task.file.timing.substeps
    counts = list(_refinements(named, limits.most))
    for position, coarse in enumerate(counts if limits.most else counts[:-2]):
        # Half the step would too often meet a jump in a series at the very same time.
        fine = counts[min(position + 2, len(counts) - 1)]
        tolerance = NAMED_STEP_TOLERANCE if position == 0 and named > 1 else TOLERANCE
        if coarse == limits.most or not trial.disagreement(coarse, fine, tolerance):
            return coarse
        # Shorter steps would speed such a plant up, until it seemed to converge at its steady state.
        if position == 0 and not limits.most and trial.ignores_step_length():
            if limits.preferred or named > 1:
                return limits.preferred or named
            raise NoStepError(f"the plant advances by the same amount however long a step is; {FIXED_STEP_HINT}")
    if not trial.plays(fine):
        # A plant may accept only one step. If it fails with all, the step is not the cause, which episodes will show.
        if limits.preferred and trial.plays(limits.preferred):
            return limits.preferred
        working = list(filter(trial.plays, counts))
        if len(working) < 2:
            return working[0] if working else named
        coarse = working[max(len(working) - 3, 0)]
        fine = working[-1]
    disagreement = trial.disagreement(coarse, fine, TOLERANCE) or "it fails"
    raise NoStepError(
        f"the plant does not converge: if solver steps of {task.file.timing.period_s / coarse:g} s are shortened, "
        f"{disagreement}; export it with a solver that controls its error, or {FIXED_STEP_HINT}"
    )


def _refinements(least: int, most: int | None) -> Iterator[int]:
    """Yield growing numbers of steps from `least` on, each about twice the last. All divide `most`."""
    if most is None:
        count = least
        while count <= max(MOST_SUBSTEPS, 4 * least):
            yield count
            count *= 2
        return
    for count in range(least, most):
        if count >= least and most % count == 0:
            yield count
            least = 2 * count
    yield most


class _Trial:
    """Plays a task with different numbers of solver steps in a period. Raises NoStepError after `limit_s`."""

    def __init__(self, task: Task, instance: Instance, limit_s: float) -> None:
        self._task = task
        self._instance = instance
        self._limit_s = limit_s
        self._deadline_s = time.monotonic() + limit_s
        self._responses: dict[tuple[int, bool], _Response] = {}

    def plays(self, substeps: int) -> bool:
        """Tell whether the plant gets through any period."""
        return any(self._response(substeps).lengths)

    def disagreement(self, coarse: int, fine: int, tolerance: float) -> str:
        """Describe how the plant differs between two numbers of steps; the empty text if it does not."""
        rough = self._response(coarse)
        exact = self._response(fine)
        if not self.plays(coarse) or not self.plays(fine):
            return "it fails at once"
        if rough.lengths != exact.lengths:
            return "its episodes end at other times"
        differences = np.abs(rough.values - exact.values).max(axis=0)
        # The further terms keep the numerical noise of a constant signal from counting.
        ranges = np.ptp(exact.values, axis=0) + 1e-4 * np.abs(exact.values).max(axis=0) + 1e-6
        allowed = tolerance * ranges
        if (differences > allowed).any() and (noise := self._noise(coarse)).any():
            # An unstable step amplifies noise, so the smaller of the two counts.
            allowed += NOISE_MARGIN * np.minimum(noise, self._noise(fine))
        worst = int((differences / allowed).argmax())
        if differences[worst] <= allowed[worst]:
            return ""
        labels = [*(signal.label for signal in self._task.signals.observations), "the reward"]
        return f"{labels[worst]} changes by up to {differences[worst]:.3g}, while it varies by {ranges[worst]:.3g}"

    def ignores_step_length(self) -> bool:
        """Tell whether some output moves alike in very short steps and in still shorter ones."""
        step_s = self._task.file.timing.step_s
        try:
            short = self._outputs_in_steps_of(1e-3 * step_s)
            shorter = self._outputs_in_steps_of(1e-4 * step_s)
        except (PlantFailedError, SimulatorError):
            return False
        movement = np.ptp(short, axis=0)
        moves = movement > 1e-9 * np.abs(short).max(axis=0)
        return bool((moves & (np.abs(short - shorter).max(axis=0) < 0.01 * movement)).any())

    def _outputs_in_steps_of(self, step_s: float) -> Array:
        """Take a few steps with constant inputs, and return a row of outputs for each."""
        task = self._task
        file = task.file
        inputs = [low + 0.7 * (high - low) for low, high in file.actions.values()]
        if file.series:
            start_s = task.series_starts(evaluation=False)[0]
            inputs += [file.series.reader(name)(start_s) for name in task.driven]
        parameters = {name: value for name, value in task.parameters.items() if name not in file.actions}
        timing = dataclasses.replace(file.timing, period_s=step_s, periods=8, warm_up_periods=0, substeps=1)
        rows = []
        plant = file.model.open([*file.actions, *task.driven], task.outputs, timing, self._instance)
        with contextlib.closing(plant):
            plant.start(parameters, inputs, np.random.default_rng(0))
            for _ in range(timing.periods):
                if plant.advance([inputs]):
                    raise PlantFailedError("the model ended itself")
                rows.append(plant.read())
        # An output may follow its input a call or two late, and that is no movement in time.
        return np.array(rows[2:])

    def _noise(self, substeps: int) -> Array:
        """Measure how far each signal differs between two runs with the same step."""
        first = self._response(substeps)
        second = self._response(substeps, again=True)
        if first.lengths != second.lengths:
            return np.zeros(first.values.shape[1])
        noise: Array = np.abs(first.values - second.values).max(axis=0)
        return noise

    def _response(self, substeps: int, *, again: bool = False) -> _Response:
        if (substeps, again) not in self._responses:
            self._responses[substeps, again] = self._play(substeps)
        return self._responses[substeps, again]

    def _play(self, substeps: int) -> _Response:
        episodes: list[list[list[float]]] = []
        # An error may come from the step. If it does not, training meets and reports it.
        with PlantEnv(self._task, self._instance, substeps, warns=False) as env, contextlib.suppress(SimulatorError):
            while len(episodes) < MOST_EPISODES and sum(map(len, episodes)) < PERIODS:
                episodes.append([])
                for row in _play_episode(env, seed=len(episodes) - 1):
                    episodes[-1].append(row)
                    self._check_time(substeps)
                self._check_time(substeps)
        return _Response(np.array([row for rows in episodes for row in rows]), list(map(len, episodes)))

    def _check_time(self, substeps: int) -> None:
        if time.monotonic() > self._deadline_s:
            raise NoStepError(
                f"the plant has not converged within {self._limit_s:g} s of trials, which have reached solver steps of "
                f"{self._task.file.timing.period_s / substeps:g} s; raise --simulator-timeout-s, or {FIXED_STEP_HINT}"
            )


def _play_episode(env: PlantEnv, seed: int) -> Iterator[list[float]]:
    """Take random actions, and yield the observation and reward of each period until the episode fails or ends."""
    generator = np.random.default_rng(seed)
    file = env.task.file
    low, high = np.array(list(file.actions.values())).T
    largest_changes = np.array([file.max_rates.get(name, np.inf) for name in file.actions]) * file.timing.period_s
    initial = np.array([env.task.initial_action(name) for name in file.actions])
    action = initial
    spread = ACTION_SPREADS[seed % len(ACTION_SPREADS)]
    env.reset(seed=seed)
    for _ in range(PERIODS_PER_EPISODE):
        wanted = initial + spread * (generator.uniform(low, high) - initial)
        action = np.clip(wanted, action - largest_changes, action + largest_changes)
        observation, reward, terminated, truncated, info = env.step(action)
        if info.get(FAILED):
            return
        yield [*observation, reward]
        if terminated or truncated:
            return
