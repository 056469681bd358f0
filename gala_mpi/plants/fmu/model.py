"""The section [fmu] of a task file. Local."""

from __future__ import annotations

import importlib
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from gala_mpi.envs.instance import Instance
from gala_mpi.files import first_line
from gala_mpi.plants.fmu.archive import CO_SIMULATION, MODEL_EXCHANGE, Archive
from gala_mpi.plants.fmu.draft import draft_task
from gala_mpi.plants.fmu.simulation import FmuPlant, Options
from gala_mpi.plants.plant import Plant, PlantModel, StepLimits, Timing
from gala_mpi.plants.sections import ExistingPath, Number, PositiveSeconds, Section, is_whole, wrong
from gala_mpi.plants.task_file import MOST_STEPS


class FmuSection(Section, frozen=True):
    """The section [fmu]."""

    file: Annotated[ExistingPath, '"Plant.fmu"']
    interface: Literal["co-simulation", "model-exchange"] | None = None
    tolerance: Annotated[Number, msgspec.Meta(gt=0, lt=1)] | None = None
    fixed_step: PositiveSeconds | None = None
    new_episode: Any = None
    """Stored task files may have this key, which changes no result."""


class FmuModel(PlantModel):
    """An FMU of FMI 2 or 3. Co-simulation is preferred where it offers both interfaces."""

    section = FmuSection

    def __init__(self, section: FmuSection, timing: Timing) -> None:
        archive = Archive(Path(section.file))
        interface: str = section.interface or next(iter(archive.interfaces))
        if interface not in archive.interfaces:
            raise ValueError(f"{archive.path.name} does not offer {interface}; delete the key interface")
        archive.check_platform(interface)
        self._archive = archive
        self._options = Options(interface, section.tolerance or archive.experiment("tolerance"))
        self.path = archive.path
        self.variables = archive.variables
        self.one_per_process = archive.interfaces[interface].canBeInstantiatedOnlyOncePerProcess
        self.step_limits = _step_limits(archive, interface, section, timing)
        if interface == MODEL_EXCHANGE:
            _check_cvode()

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


def _step_limits(archive: Archive, interface: str, section: FmuSection, timing: Timing) -> StepLimits:
    """Combine the key fixed_step with what the FMU declares. Raises ValueError if the period does not fit them."""

    def count_steps(step_s: float) -> int | None:
        count = timing.period_s / step_s
        return round(count) if is_whole(count) and 1 <= round(count) <= MOST_STEPS["solver_step"] else None

    def require_steps(step_s: float, source: str) -> int:
        if (count := count_steps(step_s)) is None:
            raise ValueError(
                f"{source} fixed steps of {step_s:g} s, which do not fit the period of {timing.period_s:g} s; make the "
                f"period 1 to {MOST_STEPS['solver_step']:,} times that"
            )
        return count

    declares = f"{archive.path.name} takes"
    internal_s = archive.internal_step_s() if interface == CO_SIMULATION else None
    most = require_steps(internal_s, declares) if internal_s else None
    if step_s := section.fixed_step:
        label = section.label("fixed_step")
        fixed = require_steps(step_s, f"{label} asks for")
        if most and most % fixed:
            raise wrong(label, step_s, f"a multiple of the FMU's internal step, {internal_s:g} s")
        return StepLimits(fixed=fixed)
    if interface == MODEL_EXCHANGE:
        return StepLimits()
    if fixed_s := archive.fixed_step_s():
        most = require_steps(fixed_s, declares)
    if most and timing.substeps > most:
        raise ValueError(f"{declares} fixed steps of {timing.period_s / most:g} s; delete the shorter solver_step")
    preferred_s = archive.preferred_step_s()
    preferred = count_steps(preferred_s) if preferred_s else most
    return StepLimits(
        fixed=most if fixed_s else None, most=most, preferred=preferred, unfit_step_s=None if preferred else preferred_s
    )


def _check_cvode() -> None:
    try:
        importlib.import_module("gala_mpi.plants.fmu.cvode")
    except OSError as error:
        reason = f"model exchange needs FMPy's CVode, which does not load here ({first_line(error)})"
        raise ValueError(f"{reason}; export the FMU for co-simulation") from error
