"""The section [fmu] of a task file. Local."""

from __future__ import annotations

import zipfile
from collections.abc import Sequence
from pathlib import Path

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.fmu.archive import CO_SIMULATION, MODEL_EXCHANGE, Archive
from gala_mpi.envs.plants.fmu.draft import draft_task
from gala_mpi.envs.plants.fmu.simulation import FmuPlant, Options
from gala_mpi.envs.plants.fmu.stepping import cvode_class
from gala_mpi.envs.plants.plant import Plant, PlantModel, Timing
from gala_mpi.envs.plants.tables import Table, is_whole, wrong
from gala_mpi.files import first_line


class FmuModel(PlantModel):
    """An FMU of FMI 2 or 3. Co-simulation is preferred where it offers both interfaces."""

    keys = ("file", "interface", "new_episode", "tolerance")

    def __init__(self, section: Table, timing: Timing) -> None:
        archive = Archive(section.path("file", '"Plant.fmu"'))
        interface = section.choice("interface", (CO_SIMULATION, MODEL_EXCHANGE)) or next(iter(archive.interfaces))
        if interface not in archive.interfaces:
            raise ValueError(f"{archive.path.name} does not offer {interface}; delete the key interface")
        archive.check_platform(interface)
        tolerance = section.number("tolerance")
        if tolerance is not None and not 0 < tolerance < 1:
            raise wrong(section.label("tolerance"), tolerance, "between 0 and 1, such as 1e-6")
        resets = section.choice("new_episode", ("instantiate", "reset")) == "reset"
        self._archive = archive
        self._options = Options(interface, resets, tolerance or archive.experiment("tolerance"))
        self.path = archive.path
        self.variables = archive.variables
        self.one_per_process = archive.interfaces[interface].canBeInstantiatedOnlyOncePerProcess
        if interface == MODEL_EXCHANGE:
            _check_cvode()
        elif internal_s := float(archive.interfaces[interface].fixedInternalStepSize or 0):
            if not is_whole(timing.step_s / internal_s):
                raise ValueError(
                    f"{archive.path.name} takes fixed steps of {internal_s:g} s, which do not divide "
                    f"{timing.step_s:g} s; make period and solver_step multiples of that"
                )
        else:
            self.step_may_be_coarse = True

    def digest(self) -> str:
        """The hash of the file, and the interface, which decides the integrator."""
        return f"{self._archive.digest()} {self._options.interface}"

    def open(self, inputs: Sequence[str], outputs: Sequence[str], timing: Timing, instance: Instance) -> Plant:
        """Unpack and load the FMU in the instance's folder."""
        return FmuPlant(self._archive, self._options, inputs, outputs, timing, instance)

    @classmethod
    def draft(cls, path: Path) -> str | None:
        """A task file with the FMU's inputs, outputs and parameters."""
        if path.is_file() and (path.suffix.lower() == ".fmu" or zipfile.is_zipfile(path)):
            return draft_task(Archive(path))
        return None


def _check_cvode() -> None:
    try:
        cvode_class()
    except OSError as error:
        reason = f"model exchange needs FMPy's CVode, which does not load here ({first_line(error)})"
        raise ValueError(f"{reason}; export the FMU for co-simulation") from error
