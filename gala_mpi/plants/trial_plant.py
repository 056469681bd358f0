"""The plant as the trial of the solver step calls it: each call has its own deadline, and says where it is."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.trial_progress import trial_call
from gala_mpi.plants.plant import Plant, Timing, Value
from gala_mpi.plants.wiring import Task

# The trial takes up to four times the steps of training, so a quarter of its period costs as much as a step there.
PARTS_OF_PERIOD = 4


class TrialPlant(Plant):
    """Opens a task's plant with another timing, and passes each call on. It must be able to take part of a period."""

    def __init__(self, task: Task, timing: Timing, instance: Instance) -> None:
        self._name = task.file.model.path.name
        self._timing = timing
        self._steps = 0
        with self._call("was opened"):
            self._plant = task.open(timing, instance)

    def _call(self, doing: str, *, is_step: bool = False) -> contextlib.AbstractContextManager[None]:
        trial = f"in the trial of solver steps of {self._timing.step_s:g} s under random actions"
        return trial_call(f"while {self._name} {doing}, {trial}", is_step=is_step)

    def add_calls(self, count: int) -> None:
        """Begin each solver step with `count` very short ones."""
        self._plant.add_calls(count)

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Begin an episode."""
        self._steps = 0
        with self._call("began an episode"):
            self._plant.start(parameters, inputs, generator)

    def advance(self, inputs: Sequence[list[float]]) -> bool:
        """Advance by a period, in parts."""
        size = math.ceil(len(inputs) / PARTS_OF_PERIOD)
        for first in range(0, len(inputs), size):
            rows = inputs[first : first + size]
            begin_s = self._steps * self._timing.step_s
            self._steps += len(rows)
            doing = f"advanced from {begin_s:g} to {self._steps * self._timing.step_s:g} s of an episode"
            with self._call(doing, is_step=True):
                if self._plant.advance(rows):
                    return True
        return False

    def read(self) -> list[float]:
        """Read the outputs."""
        with self._call(f"was read at {self._steps * self._timing.step_s:g} s of an episode"):
            return self._plant.read()

    def close(self) -> None:
        """Close the plant."""
        with self._call("was closed"):
            self._plant.close()
