"""Runs a simulator without any action beside the user's own case, and compares their fields. Errors are ValueError.

The solver must not write into the user's folder, so the case runs in a replica. That shares none of the simulator's
choices: OpenFOAM itself finds the mesh and the files, and no condition or function object is changed. Both get the same
fixed time step, since an adjusted one would differ between them.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.openfoam.case import MESH, Snapshot, files_below, time_step_s
from gala_mpi.envs.plants.openfoam.case_copy import LATEST_START_PERIODS, appended, copy_file, copy_folder, rewrite
from gala_mpi.envs.plants.openfoam.foam_file import (
    Array,
    Dictionary,
    content_of,
    dictionaries,
    field_values,
    is_on,
    number,
    read_dictionary,
    word,
)
from gala_mpi.envs.plants.openfoam.mesh import CONSTRAINED
from gala_mpi.envs.plants.openfoam.programs import CONTROL_DICT, Programs
from gala_mpi.envs.plants.openfoam.simulation import Coupling, FoamPlant, Start, solver_command
from gala_mpi.envs.plants.plant import PlantFailedError, Timing

# These follow the first period, so that each of the two tables is rewritten.
PERIODS = 2
STEPS_IN_PERIOD = 2
# A field may differ by this share of its range, and by rounding errors.
TOLERANCE = 1e-5
ROUNDING = 1e-10
DERIVED_CONDITIONS = ("calculated", "extrapolatedCalculated")
# The replica has links to all that lies beside the case, and beside so many of its parents.
PARENTS = 3
# What solvers and utilities write into a case.
RESULTS = ("processor*", "postProcessing", "dynamicCode", "VTK", "EnSight", "log", "log.*", ".*")
# Of files outside constant, system and the snapshot that no dictionary is known to name.
LARGEST_OTHER_BYTES = 2**24


def compare_with_case(coupling: Coupling, timing: Timing, instance: Instance) -> str:
    """Compare a few solver steps from the first snapshot, and return a line that says so."""
    start = coupling.starts[0]
    snapshot = start.snapshot
    with contextlib.ExitStack() as cleanup:
        root = instance.folder / "original"
        root.mkdir(mode=0o700)
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        replica = _replicate(coupling, snapshot, root)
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
        rewrite(replica / CONTROL_DICT, appended(content_of(replica / CONTROL_DICT), settings.encode()))
        theirs = _run_replica(programs, solver_command(coupling, word(controls, "application")))
        steps = (1 + PERIODS) * short.substeps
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
    substeps = max(STEPS_IN_PERIOD, math.ceil(abs(start_s) / LATEST_START_PERIODS / step_s))
    return Timing(substeps * step_s, PERIODS, substeps=substeps)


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


def _replicate(coupling: Coupling, snapshot: Snapshot, root: Path) -> Path:
    """Make the replica below `root`, with the snapshot as its latest time, and return its folder."""
    case = coupling.case.resolve()
    replica = root
    for source in reversed([case, *case.parents][:-1][:PARENTS]):
        # A parent need not be readable.
        with contextlib.suppress(PermissionError):
            for sibling in source.parent.iterdir():
                if sibling != source:
                    (replica / sibling.name).symlink_to(sibling)
        replica /= source.name
        replica.mkdir()
    times = {folder.name: time_s for time_s, folder in snapshot.case.times.items()}
    for part in list(case.iterdir()):
        if part.name in ("constant", "system", snapshot.folder.name):
            copy_folder(part, replica / part.name)
        elif part.name in times:
            if times[part.name] < snapshot.time_s:
                copy_folder(part / MESH, replica / part.name / MESH)
        elif not any(fnmatch(part.name, pattern) for pattern in RESULTS) and not root.resolve().is_relative_to(part):
            for file in [part] if part.is_file() else files_below(part):
                if file.stat().st_size <= LARGEST_OTHER_BYTES and os.access(file, os.R_OK):
                    copy_file(file, replica / file.relative_to(case))
    for name, source in coupling.named_files.items():
        if name.parts[0] != "..":
            copy_file(source, replica / name)
    return replica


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
        if _is_solved(field) and not name.endswith("_0"):
            expected = field_values(field, "internalField")
            actual = field_values(read_dictionary(ours / name), "internalField")
            if expected is not None and actual is not None and expected.size:
                yield name, expected, actual


def _is_solved(field: Dictionary) -> bool:
    """Whether a field has a condition of its own. A derived one, such as a heat release, may be rounding noise."""
    conditions = dictionaries(dictionaries(field).get("boundaryField", {})).values()
    return any(not word(one, "type").startswith((*DERIVED_CONDITIONS, *CONSTRAINED)) for one in conditions)
