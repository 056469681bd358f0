"""One simulator of an FMU: its library, and an instance for each episode. Local."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.plants.fmu.access import Access
from gala_mpi.plants.fmu.archive import CO_SIMULATION, Archive
from gala_mpi.plants.fmu.library import Library
from gala_mpi.plants.fmu.messages import Messages, fmi2_callbacks, log_message
from gala_mpi.plants.fmu.stepping import CoSimulation, ModelExchange, SplitCoSimulation
from gala_mpi.plants.plant import Plant, PlantFailedError, Timing, Value
from gala_mpi.user_code import SimulatorError

LOG_FILE = "fmu.log"
# The standard has logStatusError and its like, but tools may choose other names.
COMPLAINT_CATEGORY = re.compile("warning|discard|error|fatal", re.IGNORECASE)


@dataclass(frozen=True)
class Options:
    """The section [fmu]."""

    interface: str
    tolerance: float | None


class FmuPlant(Plant):
    """Raises ValueError if the FMU cannot be loaded or instantiated."""

    def __init__(
        self,
        archive: Archive,
        options: Options,
        inputs: Sequence[str],
        outputs: Sequence[str],
        timing: Timing,
        instance: Instance,
    ) -> None:
        self._archive = archive
        self._options = options
        self._input_names = inputs
        self._output_names = outputs
        self._step_s = timing.step_s
        self._start_s = archive.experiment("startTime") or 0.0
        self._episode_steps = (timing.warm_up_periods + timing.periods) * timing.substeps
        # Rounding must not take the last step beyond the stop time.
        last_end_s = self._start_s + (self._episode_steps - 1) * self._step_s + self._step_s
        self._stop_s = max(self._start_s + timing.total_s, last_end_s)
        self._steps = 0
        self._extra_calls = 0
        self._last_inputs: list[float] = []
        self._initialised = False
        self._stepper: CoSimulation | ModelExchange
        with contextlib.ExitStack() as cleanup:
            self._messages = Messages(instance.folder / LOG_FILE)
            cleanup.callback(self._messages.close)
            self._library = Library(archive, options.interface, instance.folder)
            cleanup.callback(self._library.close)
            self._instantiate()
            cleanup.callback(self._free)
            self._cleanup = cleanup.pop_all()

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Initialise a fresh instance. Raises SimulatorError if the FMU ignores one of the `parameters`."""
        self._renew()
        fmu = self._library.fmu
        if self._extra_calls:
            self._stepper = SplitCoSimulation(fmu, self._archive, self._step_s, self._extra_calls)
        variables = self._archive.variables
        numbers = {name: value for name, value in parameters.items() if not isinstance(value, str)}
        held = {name: value for name, value in parameters.items() if variables[name].role == "input"}
        self._inputs = Access(fmu, self._archive, self._input_names, numbers)
        self._last_inputs = list(inputs)
        self._initialised = True
        self._steps = 0
        with self._messages:
            self._set({name: value for name, value in parameters.items() if name not in held})
            if self._archive.version == 2:
                fmu.setupExperiment(self._options.tolerance, self._start_s, self._stop_s)
                fmu.enterInitializationMode()
            else:
                fmu.enterInitializationMode(self._options.tolerance, self._start_s, self._stop_s)
            self._set(held)
            self._inputs.write(inputs)
            fmu.exitInitializationMode()
            taken = Access(fmu, self._archive, list(numbers)).read()
            self._stepper.begin(self._start_s)
        for (name, given), value in zip(numbers.items(), taken, strict=True):
            if not math.isclose(given, value, rel_tol=1e-6):
                raise SimulatorError(
                    f"the FMU ignores {name} = {given:g}, and starts with {value:g}; set what it depends on"
                )

    def advance(self, inputs: Sequence[list[float]]) -> bool:
        """Take the solver steps of a period. Inputs are only set when they change."""
        stepper = self._stepper
        with self._messages:
            for row in inputs:
                if row != self._last_inputs:
                    self._last_inputs = row
                    stepper.set_inputs(self._inputs, row)
                ended = stepper.advance(self._start_s + self._steps * self._step_s)
                self._steps += 1
                if ended:
                    # Many FMUs end themselves at the stop time, which is only the episode's time limit.
                    return self._steps < self._episode_steps
        return False

    def add_calls(self, count: int) -> None:
        """Split the steps of co-simulation, if the FMU takes steps of any length."""
        if self._options.interface != CO_SIMULATION or self._archive.internal_step_s():
            return
        if self._archive.interfaces[CO_SIMULATION].canHandleVariableCommunicationStepSize:
            self._extra_calls = count

    def read(self) -> list[float]:
        """The outputs."""
        with self._messages:
            return self._outputs.read()

    def close(self) -> None:
        """Free the instance and the library, and remove the unpacked copy."""
        self._cleanup.close()

    def _set(self, values: Mapping[str, Value]) -> None:
        numbers = {name: value for name, value in values.items() if not isinstance(value, str)}
        fmu = self._library.fmu
        Access(fmu, self._archive, list(numbers)).write(list(numbers.values()))
        for name in values.keys() - numbers.keys():
            fmu.setString([self._archive.places[name].reference], [values[name]])

    def _renew(self) -> None:
        """Bring the FMU into the state before initialisation."""
        if self._messages.fatal:
            raise RuntimeError("the FMU has reported a fatal error, and cannot be used again")
        if not self._initialised:
            return
        self._free()
        self._messages.begin_episode()
        # FMI's reset is no alternative: many FMUs lack it, or keep memory or state over it.
        if self._archive.interfaces[self._options.interface].canBeInstantiatedOnlyOncePerProcess:
            self._library.reload()
        self._instantiate()

    def _instantiate(self) -> None:
        fmu = self._library.fmu
        archive = self._archive
        with self._messages:
            try:
                # Without logging, FMI lets an FMU give no reason for a failure.
                if archive.version == 2:
                    fmu.instantiate(callbacks=fmi2_callbacks(), loggingOn=True)
                else:
                    fmu.instantiate(logMessage=log_message, loggingOn=True)
            except Exception as error:
                raise ValueError(
                    f"{archive.path.name} refused to be instantiated{self._messages.last_words()}; if it needs its "
                    "tool's licence, make that available here, or export it for use without one"
                ) from error
            self._log_only_complaints()
        self._outputs = Access(fmu, archive, self._output_names)
        if self._options.interface == CO_SIMULATION:
            self._stepper = CoSimulation(fmu, archive, self._step_s)
        else:
            self._stepper = ModelExchange(fmu, archive, self._step_s, self._options.tolerance)

    def _log_only_complaints(self) -> None:
        """Switch the FMU's other categories off, since a message for each call would slow it."""
        from fmpy.fmi1 import FMICallException

        declared = [category.name for category in self._archive.description.logCategories]
        if complaints := list(filter(COMPLAINT_CATEGORY.search, declared)):
            # An FMU that cannot choose its categories still simulates.
            with contextlib.suppress(FMICallException):
                self._library.fmu.setDebugLogging(False, [])
                self._library.fmu.setDebugLogging(True, complaints)

    def _free(self) -> None:
        self._stepper.close()
        fmu = self._library.fmu
        if fmu is None or not fmu.component or self._messages.fatal:
            return
        if self._initialised and not self._messages.failed:
            # The episode is over, so a complaint about its end changes nothing. It is in the log.
            with contextlib.suppress(PlantFailedError), self._messages:
                fmu.terminate()
        with self._messages:
            # FMPy's freeInstance would unload the library too.
            getattr(fmu, f"fmi{self._archive.version}FreeInstance")(fmu.component)
        fmu.component = None
        self._initialised = False
