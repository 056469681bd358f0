"""Runs a simulator without any action beside the user's own case, and compares their fields. Errors are ValueError.

The solver must not write into the user's folders, so the case runs in a replica, which has no link to them. It shares
few of the simulator's choices: OpenFOAM itself finds the mesh, the files whose names it computes are there, and no
condition or schedule is changed. Both get the same fixed time step, since an adjusted one would differ between them.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.plants.openfoam.case import MESH, Snapshot, files_below, has_own_condition, time_step_s
from gala_mpi.plants.openfoam.case_copy import (
    LATEST_START_PERIODS,
    appended,
    copy_file,
    copy_folder,
    copy_loose_files,
    rewrite,
)
from gala_mpi.plants.openfoam.foam_file import (
    Array,
    content_of,
    field_values,
    is_on,
    number,
    read_dictionary,
    word,
)
from gala_mpi.plants.openfoam.functions import redirections
from gala_mpi.plants.openfoam.named_files import find_possible_files
from gala_mpi.plants.openfoam.programs import CONTROL_DICT, Programs
from gala_mpi.plants.openfoam.simulation import Coupling, FoamPlant, Start, solver_command
from gala_mpi.plants.plant import PlantFailedError, Timing

# These follow the first period, so that each of the two tables is rewritten.
COMPARED_PERIODS = 2
FEWEST_SUBSTEPS = 2
# A field may differ by this share of its range, and by rounding errors.
TOLERANCE = 1e-5
ROUNDING = 1e-10
# The replica lies at least this many folders deep, so that what a function writes beside it is removed with it.
LEAST_DEPTH = 4


def compare_with_case(coupling: Coupling, timing: Timing, instance: Instance) -> str:
    """Compare a few solver steps from the first snapshot, and return a line that says so."""
    start = coupling.starts[0]
    snapshot = start.snapshot
    with contextlib.ExitStack() as cleanup:
        root = instance.folder / "original"
        root.mkdir(mode=0o700)
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        replica = _replicate(snapshot, root)
        programs = cleanup.enter_context(contextlib.closing(Programs(replica, instance.folder)))
        controls = programs.read_controls()
        step_s = number(controls, "deltaT") or timing.step_s
        if is_on(controls, "adjustTimeStep", default=False):
            step_s = time_step_s(snapshot.folder) or step_s
        short = _short_timing(min(step_s, timing.step_s), snapshot.time_s)
        settings = _settings(short, snapshot.time_s)
        at_rest = replace(coupling, starts=(_at_rest(start),), settings=settings)
        plant = FoamPlant(at_rest, [], [], short, replace(instance, evaluation=False))
        cleanup.callback(plant.close)
        try:
            ours = plant.run_uncontrolled()
        except (PlantFailedError, RuntimeError) as error:
            raise ValueError(f"the case fails without any action: {error}") from error
        settings += f"functions {{ {' '.join(redirections(controls))} }}"
        rewrite(replica / CONTROL_DICT, appended(content_of(replica / CONTROL_DICT), settings.encode()))
        theirs = _run_replica(programs, solver_command(coupling, word(controls, "application")))
        steps = (1 + COMPARED_PERIODS) * short.substeps
        fields = _compare(theirs, ours, f"{steps} solver steps from the time {snapshot.folder.name}")
    return (
        f"without actions, the copy of {coupling.case.name} has the case's own {', '.join(fields)} after {steps} steps"
    )


def _at_rest(start: Start) -> Start:
    """Return a start whose tables hold the case's own values. A condition that is replaced on purpose stays."""
    boundaries = [
        replace(one, base=one.uncontrolled, shapes={}) for one in start.boundaries if one.uncontrolled is not None
    ]
    return Start(start.snapshot, boundaries)


def _short_timing(step_s: float, start_s: float) -> Timing:
    step_s = float(f"{step_s:.3g}")
    substeps = max(FEWEST_SUBSTEPS, math.ceil(abs(start_s) / LATEST_START_PERIODS / step_s))
    return Timing(substeps * step_s, COMPARED_PERIODS, substeps=substeps)


def _settings(timing: Timing, start_s: float) -> str:
    total_s = timing.total_s + timing.period_s
    return f"""
startFrom latestTime;
stopAt endTime;
endTime {start_s + total_s!r};
adjustTimeStep no;
deltaT {timing.step_s!r};
writeControl runTime;
writeInterval {total_s!r};
writeFormat binary;
"""


def _replicate(snapshot: Snapshot, root: Path) -> Path:
    """Make the replica below `root`, with the snapshot as its latest time, and return its folder."""
    case = snapshot.case.path
    folders = [case / "constant", case / "system", snapshot.folder]
    named = find_possible_files(case, [file for folder in folders for file in files_below(folder)])
    depth = max([LEAST_DEPTH, *(name.parts.count("..") + 1 for name in named)])
    replica = root.joinpath(*(["parent"] * depth + list(case.resolve().parts[1:]))[-depth:])
    for folder in folders:
        copy_folder(folder, replica / folder.name)
    copy_loose_files(case, replica)
    for file in _earlier_mesh_files(snapshot):
        copy_file(file, replica / file.relative_to(case))
    for name, source in named.items():
        copy_file(source, Path(os.path.normpath(replica / name)))
    return replica


def _earlier_mesh_files(snapshot: Snapshot) -> list[Path]:
    """Return the latest version of each file of a mesh in the times before the snapshot, for the solver to search."""
    meshes = [folder / MESH for time_s, folder in snapshot.case.times.items() if time_s < snapshot.time_s]
    return list({file.relative_to(mesh): file for mesh in meshes for file in files_below(mesh)}.values())


def _run_replica(programs: Programs, command: tuple[str, ...]) -> Path:
    try:
        if "-parallel" in command:
            programs.decompose("-latestTime")
        programs.run(command)
        return programs.latest_time()
    except ValueError as error:
        raise ValueError(f"the case fails by itself, so its copy cannot be compared with it: {error}") from error


def _compare(theirs: Path, ours: Path, when: str) -> list[str]:
    """Return the names of the fields in both time folders, unless one differs."""
    names = []
    for name, expected, actual in _shared_fields(theirs, ours):
        scale = float(np.ptp(expected, axis=0).max())
        allowed = TOLERANCE * scale + ROUNDING * (1 + np.abs(expected).max())
        # A uniform field has one row.
        has_same_cells = len(expected) == len(actual) or 1 in (len(expected), len(actual))
        difference = np.abs(actual - expected).max() if has_same_cells else math.inf
        if not difference <= allowed:
            raise ValueError(
                f"training would not see the case's own flow: without any action, {name} differs by {difference:.3g} "
                f"of a range of {scale:.3g} between the case and its copy, after {when}; look for files whose names "
                "the case computes, and for anything else that sets the values of the actuators' patches"
            )
        names.append(name)
    if not names:
        raise ValueError(f"the solver has written no fields to compare after {when}; check [openfoam] command")
    return names


def _shared_fields(theirs: Path, ours: Path) -> Iterator[tuple[str, Array, Array]]:
    """Yield the cell values of each field that the solver solves for, without old time levels."""
    names = [{file.name.removesuffix(".gz") for file in one.iterdir() if file.is_file()} for one in (theirs, ours)]
    for name in sorted(names[0] & names[1]):
        field = read_dictionary(theirs / name)
        # A derived field, such as a heat release, may be rounding noise.
        if has_own_condition(field) and not name.endswith("_0"):
            expected = field_values(field, "internalField")
            actual = field_values(read_dictionary(ours / name), "internalField")
            if expected is not None and actual is not None and expected.size:
                yield name, expected, actual
