"""The section [openfoam] of a task file. Local."""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec

from gala_mpi.envs.instance import Instance
from gala_mpi.plants.openfoam.actuators import Actuators, read_actuators
from gala_mpi.plants.openfoam.case import Case, Snapshot, files_below
from gala_mpi.plants.openfoam.case_copy import LATEST_START_PERIODS
from gala_mpi.plants.openfoam.draft import draft_task
from gala_mpi.plants.openfoam.entries import read_entries
from gala_mpi.plants.openfoam.foam_file import word
from gala_mpi.plants.openfoam.named_files import find_named_files, relative_name
from gala_mpi.plants.openfoam.sensors import read_sensors
from gala_mpi.plants.openfoam.simulation import Coupling, FoamPlant, Start
from gala_mpi.plants.openfoam.verification import compare_with_case
from gala_mpi.plants.openfoam.versions import check_case
from gala_mpi.plants.plant import TIME, Plant, PlantModel, Timing, Variable
from gala_mpi.plants.sections import ExistingPath, Section, Text, as_number, one_or_several, wrong

# Each period of an episode needs a link in the copy of the case.
MOST_PERIODS = 100_000
LAUNCHERS = ("mpirun", "mpiexec")
EXAMPLE_COMMAND = '"mpirun -n 4 pimpleFoam -parallel"'


class FoamSection(Section, frozen=True):
    """The section [openfoam]. Each of its own sections has a table for each name."""

    case: Annotated[ExistingPath, '"flow"']
    snapshots: Annotated[tuple[float, ...], one_or_several(as_number)] = ()
    evaluation_snapshots: Annotated[tuple[float, ...], one_or_several(as_number)] = ()
    command: Annotated[Text, EXAMPLE_COMMAND] = ""
    sensors: dict[str, Any] = msgspec.field(default_factory=dict)
    actuators: dict[str, Any] = msgspec.field(default_factory=dict)
    entries: dict[str, Any] = msgspec.field(default_factory=dict)


class FoamModel(PlantModel):
    """An OpenFOAM case with one region. Its variables are the sensors, actuators and entries that the task declares."""

    section = FoamSection
    # A simulator waits for its solver, so those of one process would take turns.
    one_per_process = True
    occupies_cores = True
    ramps_inputs = True
    can_record = True

    def __init__(self, section: FoamSection, timing: Timing) -> None:
        case = Case(Path(section.case))
        command = _command(section)
        check_case(case.controls, command)
        snapshots = [case.snapshot(time_s) for time_s in section.snapshots] or [case.latest()]
        held_out = [case.snapshot(time_s) for time_s in section.evaluation_snapshots]
        _check_times(timing, [*snapshots, *held_out])
        parts = read_actuators(section.actuators)
        actuators = [Actuators(parts, snapshot) for snapshot in (*snapshots, *held_out)]
        starts = tuple(map(Start, (*snapshots, *held_out), (one.boundaries for one in actuators)))
        sensors = read_sensors(section.sensors, snapshots[0])
        entries = read_entries(section.entries, case, [boundary for start in starts for boundary in start.boundaries])
        self.means = {name: sensor.mean_name for name, sensor in sensors.items() if sensor.point is None}
        for name, count in Counter([*parts, *sensors, *self.means.values(), *entries, TIME]).items():
            if count > 1:
                raise ValueError(f"[{section.title}] the name {name} stands for two signals; rename one")
        for boundary in starts[0].boundaries:
            if (case.path / "constant/boundaryData" / boundary.patch).exists():
                raise ValueError(f"the case has boundaryData for {boundary.patch}; give the actuator another patch")
        settable = actuators[0].variables | {name: entry.variable for name, entry in entries.items()}
        self._section = section
        self._case = case
        self._coupling = Coupling(
            case=case.path,
            command=command,
            starts=starts[: len(snapshots)],
            evaluation_starts=starts[len(snapshots) :] or starts,
            sensors=sensors,
            entries=entries,
            named_files=find_named_files(case.path, _files_in_folders(case, [*snapshots, *held_out])),
            defaults={name: variable.start for name, variable in settable.items()},
            gate_field=starts[0].boundaries[0].field,
        )
        self.path = case.path
        self.holds_out = bool(held_out)
        self.variables = {
            **{name: Variable("output", sensor.unit, advice="it is a sensor") for name, sensor in sensors.items()},
            **{mean: Variable("output", sensors[name].unit, is_copy=True) for name, mean in self.means.items()},
            **settable,
        }

    @property
    def evaluation_starts(self) -> int:
        """The number of snapshots that an evaluation uses."""
        return len(self._coupling.evaluation_starts)

    def files(self) -> list[Path]:
        """Those of constant, system, the snapshots for training and their meshes, and those that they name."""
        snapshots = [start.snapshot for start in self._coupling.starts]
        return [*_files_in_folders(self._case, snapshots), *self._coupling.named_files.values()]

    def digest(self) -> str:
        """The hash of the files, the sensors, actuators, entries and solver. How that is launched may change."""
        declared = [self._section.sensors, self._section.actuators, self._section.entries]
        digest = hashlib.sha256(json.dumps(declared, sort_keys=True).encode())
        if command := self._coupling.command:
            application = word(self._case.controls, "application")
            # The case's own application is among its files.
            if (solver := _solver_words(command, application)) != [application]:
                digest.update(json.dumps(solver).encode())
        for path in self.files():
            if not path.name.startswith((".", "decomposeParDict")) and not path.name.endswith("~"):
                with path.open("rb") as file:
                    name = relative_name(path, self.path)
                    digest.update(bytes(name) + hashlib.file_digest(file, "sha256").digest())
        return digest.hexdigest()

    def open(self, inputs: Sequence[str], outputs: Sequence[str], timing: Timing, instance: Instance) -> Plant:
        """Copy the case into the instance's folder, and try the solver."""
        return FoamPlant(self._coupling, inputs, outputs, timing, instance)

    def verify(self, timing: Timing, instance: Instance) -> list[str]:
        """Run a copy without any action beside the case itself."""
        return [compare_with_case(self._coupling, timing, instance)]

    @classmethod
    def draft(cls, path: Path) -> str | None:
        """A task file with the case's patches, fields and function objects."""
        return draft_task(Case(path)) if path.is_dir() else None


def _files_in_folders(case: Case, snapshots: Sequence[Snapshot]) -> list[Path]:
    folders = [case.path / "constant", case.path / "system", *(snapshot.folder for snapshot in snapshots)]
    meshes = {folder for snapshot in snapshots for folder in snapshot.mesh.folders if folder.parent not in folders}
    return [file for folder in (*folders, *sorted(meshes)) for file in files_below(folder)]


def _check_times(timing: Timing, snapshots: Sequence[Snapshot]) -> None:
    if timing.periods + timing.warm_up_periods > MOST_PERIODS:
        raise ValueError(f"an episode has more than {MOST_PERIODS:,} periods; lengthen the period")
    for snapshot in snapshots:
        if abs(snapshot.time_s) > LATEST_START_PERIODS * timing.period_s:
            raise ValueError(f"the time {snapshot.folder.name} is too late for so short a period; rename it to 0")


def _solver_words(command: Sequence[str], application: str) -> list[str]:
    """Those that name the solver: the last that is named like one of OpenFOAM's.

    Any other program cannot be told from its launcher's arguments, so then all but options and numbers count.
    """
    names = [Path(part).name for part in command]
    solvers = [name for name in names if name == application or re.fullmatch(r"[a-z]\w*Foam\w*", name)]
    if solvers:
        return solvers[-1:]
    return [name for name in names if not (name.startswith(("-", "srun", *LAUNCHERS)) or name.isdigit())]


def _command(section: FoamSection) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(section.command))
    except ValueError as error:
        raise wrong(section.label("command"), section.command, f"a command such as {EXAMPLE_COMMAND}") from error
    if "-case" in words:
        raise ValueError(f"{section.label('command')} runs in a copy, so that your case stays as it is; delete -case")
    if "-parallel" not in words and any(Path(word).name.startswith(LAUNCHERS) for word in words):
        raise ValueError(f"{section.label('command')} would solve the whole case on each rank; add -parallel")
    return words
