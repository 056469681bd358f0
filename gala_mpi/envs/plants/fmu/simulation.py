"""One simulator of an FMU: its unpacked copy, its library, and an instance for each episode. Local."""

from __future__ import annotations

import contextlib
import math
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.fmu.access import Access
from gala_mpi.envs.plants.fmu.archive import CO_SIMULATION, Archive
from gala_mpi.envs.plants.fmu.messages import Messages, fmi2_callbacks, log_message
from gala_mpi.envs.plants.fmu.stepping import CoSimulation, ModelExchange
from gala_mpi.envs.plants.plant import Plant, PlantFailedError, Timing, Value
from gala_mpi.errors import abridged
from gala_mpi.user_code import SimulatorError

LOG_FILE = "fmu.log"
UNPACKED = "fmu-unpacked-"


@dataclass(frozen=True)
class Options:
    """The section [fmu]. With `resets`, an instance is reset for the next episode, and not made anew."""

    interface: str
    resets: bool
    tolerance: float | None


class FmuPlant(Plant):
    """Raises ValueError if the FMU cannot be loaded or instantiated.

    Each simulator loads a copy of its own, so that global variables of the FMU's library are not shared.
    """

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
        self._step_s = timing.step_s
        self._start_s = archive.experiment("startTime") or 0.0
        self._steps = 0
        self._last_inputs: list[float] = []
        self._initialised = False
        with contextlib.ExitStack() as cleanup:
            self._messages = Messages(instance.folder / LOG_FILE)
            cleanup.callback(self._messages.close)
            folder = _new_folder(instance.folder)
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            archive.unpack(folder)
            self._fmu = _load(archive, options.interface, folder)
            cleanup.callback(self._fmu.freeLibrary)
            with self._messages:
                self._instantiate()
            cleanup.callback(self._free)
            self._inputs = Access(self._fmu, archive, inputs)
            self._outputs = Access(self._fmu, archive, outputs)
            self._stepper: CoSimulation | ModelExchange
            if options.interface == CO_SIMULATION:
                self._stepper = CoSimulation(self._fmu, archive, timing.step_s)
            else:
                self._stepper = ModelExchange(self._fmu, archive, timing.step_s, options.tolerance)
            self._cleanup = cleanup.pop_all()

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Initialise a fresh instance. Raises SimulatorError if the FMU ignores one of the `parameters`."""
        self._renew()
        fmu = self._fmu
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
                fmu.setupExperiment(self._options.tolerance, self._start_s)
                fmu.enterInitializationMode()
            else:
                fmu.enterInitializationMode(self._options.tolerance, self._start_s)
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
                if stepper.advance(self._start_s + self._steps * self._step_s):
                    return True
                self._steps += 1
        return False

    def read(self) -> list[float]:
        """The outputs."""
        with self._messages:
            return self._outputs.read()

    def close(self) -> None:
        """Free the instance and the library, and remove the unpacked copy."""
        self._cleanup.close()

    def _set(self, values: Mapping[str, Value]) -> None:
        numbers = {name: value for name, value in values.items() if not isinstance(value, str)}
        Access(self._fmu, self._archive, list(numbers)).write(list(numbers.values()))
        for name in values.keys() - numbers.keys():
            self._fmu.setString([self._archive.places[name].reference], [values[name]])

    def _renew(self) -> None:
        """Bring the FMU into the state before initialisation."""
        if self._messages.fatal:
            raise RuntimeError("the FMU has reported a fatal error, and cannot be used again")
        if not self._initialised:
            return
        reusable = self._options.resets and not self._messages.failed
        if not reusable:
            self._free()
        self._messages.begin_episode()
        with self._messages:
            if reusable:
                self._fmu.reset()
            else:
                self._instantiate()

    def _instantiate(self) -> None:
        try:
            if self._archive.version == 2:
                self._fmu.instantiate(callbacks=fmi2_callbacks())
            else:
                self._fmu.instantiate(logMessage=log_message)
        except Exception as error:
            raise ValueError(
                f"{self._archive.path.name} refused to be instantiated{self._messages.last_words()}; if it needs its "
                "tool's licence, make that available here, or export it for use without one"
            ) from error

    def _free(self) -> None:
        fmu = self._fmu
        if not fmu.component or self._messages.fatal:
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


def _new_folder(parent: Path) -> Path:
    """An empty folder with a new name: unpacking over a library that is loaded would crash the process."""
    # A killed job has left these.
    for stale in parent.glob(f"{UNPACKED}*"):
        shutil.rmtree(stale, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix=UNPACKED, dir=parent))


def _load(archive: Archive, interface: str, folder: Path) -> Any:
    """FMPy's object for the library in `folder`."""
    from fmpy import fmi2, fmi3

    classes = (fmi2.FMU2Slave, fmi3.FMU3Slave) if interface == CO_SIMULATION else (fmi2.FMU2Model, fmi3.FMU3Model)
    try:
        # FMPy changes the working directory, and does not return if it fails.
        with contextlib.chdir("."):
            return classes[archive.version - 2](
                guid=archive.description.guid,
                modelIdentifier=archive.interfaces[interface].modelIdentifier,
                unzipDirectory=str(folder),
            )
    except Exception as error:
        name = archive.path.name
        if missing := re.search(r"(\S+): cannot open shared object file", str(error)):
            remedy = "install it on every node, or add its folder to LD_LIBRARY_PATH"
            raise ValueError(f"{name} needs the library {missing[1]}; {remedy}") from error
        reason = abridged(str(error.__context__ or error).replace(f"{folder}/", ""))
        raise ValueError(f"{name} cannot be loaded ({reason}); export or compile it on a system like this") from error
