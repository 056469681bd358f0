"""The section [openfoam] of a task file. Local."""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.openfoam.actuators import Actuators, actuator_parts
from gala_mpi.envs.plants.openfoam.case import Case, Snapshot, files_below, named_loose_files
from gala_mpi.envs.plants.openfoam.draft import draft_task
from gala_mpi.envs.plants.openfoam.entries import read_entries
from gala_mpi.envs.plants.openfoam.foam_file import read_dictionary, word
from gala_mpi.envs.plants.openfoam.sensors import column_sensors, read_sensors
from gala_mpi.envs.plants.openfoam.simulation import Coupling, FoamPlant, Start
from gala_mpi.envs.plants.plant import TIME, Plant, PlantModel, Timing, Variable
from gala_mpi.envs.plants.tables import Table, as_number, wrong

# Each period of an episode needs a link in the copy of the case.
MOST_PERIODS = 100_000
# With a later start, the digits of a time's name could not tell a table's time from its period's end.
LATEST_START_PERIODS = 1e7
LAUNCHERS = ("mpirun", "mpiexec")


class FoamModel(PlantModel):
    """An OpenFOAM case with one region. Its variables are the sensors, actuators and entries that the task declares."""

    keys = ("case", "snapshots", "evaluation_snapshots", "command", "sensors", "actuators", "entries")
    # A simulator waits for its solver, so those of one process would take turns.
    one_per_process = True
    occupies_cores = True
    ramps_inputs = True
    can_record = True

    def __init__(self, section: Table, timing: Timing) -> None:
        case = Case(section.path("case", '"flow"'))
        snapshots = _snapshots(section, "snapshots", case) or [case.latest()]
        held_out = _snapshots(section, "evaluation_snapshots", case)
        _check_times(timing, [*snapshots, *held_out])
        parts = actuator_parts(section)
        starts = tuple(Start(snapshot, Actuators(parts, snapshot)) for snapshot in snapshots)
        evaluation_starts = tuple(Start(snapshot, Actuators(parts, snapshot)) for snapshot in held_out)
        sensors = read_sensors(section, snapshots[0])
        entries = read_entries(section, case)
        for name, count in Counter([*parts, *sensors, *entries, TIME]).items():
            if count > 1:
                raise ValueError(f"[{section.title}] the name {name} stands for two signals; rename one")
        for boundary in starts[0].actuators.boundaries:
            if (case.path / "constant/boundaryData" / boundary.patch).exists():
                raise ValueError(f"the case has boundaryData for {boundary.patch}; give the actuator another patch")
        self._section = section
        self._coupling = Coupling(case.path, _command(section), starts, evaluation_starts or starts, sensors, entries)
        self.path = case.path
        self.holds_out = bool(held_out)
        self._loose_files = named_loose_files(case.path, self._files_in_folders())
        self.variables = {
            **{name: Variable("output", sensor.unit, advice="it is a sensor") for name, sensor in sensors.items()},
            **starts[0].actuators.variables,
            **{name: entry.variable for name, entry in entries.items()},
        }

    @property
    def evaluation_starts(self) -> int:
        """The number of snapshots that an evaluation uses."""
        return len(self._coupling.evaluation_starts)

    def files(self) -> list[Path]:
        """Those of constant, system and the snapshots for training, and those of the top folder that they name."""
        return [*self._files_in_folders(), *self._loose_files]

    def _files_in_folders(self) -> list[Path]:
        snapshots = [start.snapshot.folder for start in self._coupling.starts]
        return [
            file for part in (self.path / "constant", self.path / "system", *snapshots) for file in files_below(part)
        ]

    def digest(self) -> str:
        """The hash of the files, the sensors, actuators, entries and solver. How that is launched may change."""
        declared = [self._section.section(key) for key in ("sensors", "actuators", "entries")]
        digest = hashlib.sha256(json.dumps(declared, sort_keys=True).encode())
        if command := self._coupling.command:
            application = word(read_dictionary(self.path / "system/controlDict"), "application")
            # The case's own application is among its files.
            if (solver := _solver_words(command, application)) != [application]:
                digest.update(json.dumps(solver).encode())
        for path in self.files():
            if not path.name.startswith((".", "decomposeParDict")) and not path.name.endswith("~"):
                with path.open("rb") as file:
                    digest.update(bytes(path.relative_to(self.path)) + hashlib.file_digest(file, "sha256").digest())
        return digest.hexdigest()

    def open(self, inputs: Sequence[str], outputs: Sequence[str], timing: Timing, instance: Instance) -> Plant:
        """Copy the case into the instance's folder, and try the solver."""
        return FoamPlant(self._coupling, inputs, outputs, timing, instance)

    @classmethod
    def averaged_outputs(cls, section: Table) -> list[str]:
        """The sensors that read the case's own function objects."""
        return column_sensors(section)

    @classmethod
    def draft(cls, path: Path) -> str | None:
        """A task file with the case's patches, fields and function objects."""
        return draft_task(Case(path)) if path.is_dir() else None


def _snapshots(section: Table, key: str, case: Case) -> list[Snapshot]:
    given = section.values.get(key, [])
    times = given if isinstance(given, list) else [given]
    return [case.snapshot(as_number(f"each of {section.label(key)}", time_s)) for time_s in times]


def _check_times(timing: Timing, snapshots: Sequence[Snapshot]) -> None:
    if timing.periods + timing.warm_up_periods > MOST_PERIODS:
        raise ValueError(f"an episode has more than {MOST_PERIODS:,} periods; lengthen the period")
    for snapshot in snapshots:
        if abs(snapshot.time_s) > LATEST_START_PERIODS * timing.period_s:
            raise ValueError(f"the time {snapshot.folder.name} is too late for so short a period; rename it to 0")


def _solver_words(command: Sequence[str], application: str) -> list[str]:
    """Those that name the solver: the last that is named like one of OpenFOAM's, with the module of foamRun.

    Any other program cannot be told from its launcher's arguments, so then all but options and numbers count.
    """
    names = [Path(part).name for part in command]
    modules = [value for option, value in pairwise(command) if option == "-solver"]
    solvers = [name for name in names if name in (application, "foamRun") or re.fullmatch(r"[a-z]\w*Foam\w*", name)]
    if solvers:
        return [solvers[-1], *modules]
    return [name for name in names if not (name.startswith(("-", "srun", *LAUNCHERS)) or name.isdigit())]


def _command(section: Table) -> tuple[str, ...]:
    if "command" not in section:
        return ()
    example = '"mpirun -n 4 pimpleFoam -parallel"'
    try:
        words = tuple(shlex.split(section.text("command", example)))
    except ValueError as error:
        raise wrong(section.label("command"), section.values["command"], f"a command such as {example}") from error
    if "-case" in words:
        raise ValueError(f"{section.label('command')} runs in a copy, so that your case stays as it is; delete -case")
    if "-parallel" not in words and any(Path(word).name.startswith(LAUNCHERS) for word in words):
        raise ValueError(f"{section.label('command')} would solve the whole case on each rank; add -parallel")
    return words
