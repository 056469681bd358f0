"""A trial of whether a task's solver step is too coarse for its plant. Local.

Some plants take one explicit step, however long, and give wrong numbers without any error.
"""

from __future__ import annotations

import contextlib

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.plant_env import FAILED, Array, PlantEnv, TaskError
from gala_mpi.envs.plants.wiring import Task

PERIODS = 20
REFINEMENT = 4
# The share of a signal's range in the trial by which the two may differ.
LARGEST_DIFFERENCE = 0.05


def coarse_step_warning(task: Task, instance: Instance) -> str | None:
    """Play the same periods with the task's step and with a quarter of it, and describe it if they differ.

    No other simulator of this `instance` may be open. Raises ConfigError if the plant cannot be opened.
    """
    timing = task.file.timing
    coarse, coarse_failed = _play(task, instance, timing.substeps)
    fine, fine_failed = _play(task, instance, timing.substeps * REFINEMENT)
    advice = f"set solver_step = {timing.step_s / REFINEMENT:g} or less in {task.file.path}"
    if coarse_failed and not fine_failed:
        return f"the plant fails with solver steps of {timing.step_s:g} s, but not with shorter ones: {advice}"
    shared = min(len(coarse), len(fine))
    if shared < 2:
        return None
    differences = np.abs(coarse[:shared] - fine[:shared]).max(axis=0)
    # The second term keeps the rounding errors of a constant signal from counting.
    ranges = np.ptp(fine, axis=0) + 1e-6 * np.abs(fine).max(axis=0) + 1e-12
    worst = int((differences / ranges).argmax())
    if differences[worst] <= LARGEST_DIFFERENCE * ranges[worst]:
        return None
    labels = [*(signal.label for signal in task.signals.observations), "the reward"]
    return (
        f"solver steps of {timing.step_s:g} s are too coarse: with a quarter of that, {labels[worst]} differs by up to "
        f"{differences[worst]:.3g}, while it varies by {ranges[worst]:.3g}; {advice}"
    )


def _play(task: Task, instance: Instance, substeps: int) -> tuple[Array, bool]:
    """The observation and reward (periods, signals + 1) under moderate random actions, and whether the plant failed."""
    generator = np.random.default_rng(0)
    low, high = np.array(list(task.file.actions.values())).T
    rows: list[list[float]] = []
    failed = True
    # Training reports a TaskError itself, if it meets it too.
    with PlantEnv(task, instance, substeps, warns=False) as env, contextlib.suppress(TaskError):
        env.reset(seed=0)
        for _ in range(PERIODS):
            action = low + (high - low) * generator.uniform(0.25, 0.75, len(low))
            observation, reward, terminated, truncated, info = env.step(action)
            if info.get(FAILED):
                return np.array(rows), True
            rows.append([*observation, reward])
            if terminated or truncated:
                break
        failed = False
    return np.array(rows), failed
