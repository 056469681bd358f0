"""The plant as the trial of the solver step calls it: each call has its own deadline, and says where it is."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.trial_progress import trial_call
from gala_mpi.plants.plant import Plant, Timing, Value
from gala_mpi.plants.plant_env import PlantEnv
from gala_mpi.plants.wiring import Task

# The trial takes up to four times the steps of training, so a quarter of its period costs as much as a step there.
PARTS_OF_PERIOD = 4


def _call(task: Task, timing: Timing, doing: str, *, is_step: bool = False) -> contextlib.AbstractContextManager[None]:
    trial = f"in the trial of solver steps of {timing.step_s:g} s under random actions"
    return trial_call(f"while {task.file.model.path.name} {doing}, {trial}", is_step=is_step)


class TrialPlant(Plant):
    """Passes each call on to a plant, which must be able to advance by a part of a period."""

    def __init__(self, plant: Plant, task: Task, timing: Timing) -> None:
        self._plant = plant
        self._task = task
        self._timing = timing
        self._steps = 0

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Begin an episode."""
        self._steps = 0
        with _call(self._task, self._timing, "began an episode"):
            self._plant.start(parameters, inputs, generator)

    def advance(self, inputs: Sequence[list[float]]) -> bool:
        """Advance by a period, in parts."""
        size = math.ceil(len(inputs) / PARTS_OF_PERIOD)
        for first in range(0, len(inputs), size):
            rows = inputs[first : first + size]
            begin_s = self._steps * self._timing.step_s
            self._steps += len(rows)
            doing = f"advanced from {begin_s:g} to {self._steps * self._timing.step_s:g} s of an episode"
            with _call(self._task, self._timing, doing, is_step=True):
                if self._plant.advance(rows):
                    return True
        return False

    def read(self) -> list[float]:
        """Read the outputs."""
        with _call(self._task, self._timing, f"was read at {self._steps * self._timing.step_s:g} s of an episode"):
            return self._plant.read()

    def close(self) -> None:
        """Close the plant."""
        with _call(self._task, self._timing, "was closed"):
            self._plant.close()


def open_trial_plant(task: Task, timing: Timing, instance: Instance) -> Plant:
    """Open the task's plant with another timing."""
    with _call(task, timing, "was opened"):
        plant = task.file.model.open([*task.file.actions, *task.driven], task.outputs, timing, instance)
    return TrialPlant(plant, task, timing)


class TrialEnv(PlantEnv):
    """The task with `substeps` solver steps in a period. For `extra_calls`, see `Plant.add_calls`."""

    def __init__(self, task: Task, instance: Instance, substeps: int, extra_calls: int) -> None:
        with _call(task, task.file.timing, "was opened"):
            super().__init__(task, instance, substeps, warns=False)
        self._plant.add_calls(extra_calls)
        self._plant = TrialPlant(self._plant, task, self._timing)
