"""The commented task file that `gala-mpi inspect` writes for an OpenFOAM case. It needs no OpenFOAM. Local."""

from __future__ import annotations

import contextlib
import re
import tomllib
from collections.abc import Iterator

from gala_mpi.plants.drafts import as_key, joined, quoted
from gala_mpi.plants.openfoam.actuators import FIXED_CONDITIONS, Actuators, ActuatorSection
from gala_mpi.plants.openfoam.case import Case, Snapshot, time_folders, time_step_s
from gala_mpi.plants.openfoam.columns import head_of
from gala_mpi.plants.openfoam.entries import EntrySection, read_entry
from gala_mpi.plants.openfoam.foam_file import Dictionary, number, word
from gala_mpi.plants.openfoam.mesh import Patch, box_text, point_text
from gala_mpi.plants.openfoam.rotation import find_axis
from gala_mpi.plants.openfoam.versions import check_case
from gala_mpi.plants.sections import read_section
from gala_mpi.plants.task_file import TASK_FORMAT

STEPS_IN_PERIOD = 10
PERIODS = 100
MOST_LISTED = 12
PROPERTIES = "constant/transportProperties"


def draft_task(case: Case) -> str:
    """The draft. What the case cannot tell, such as the reward and the actuators, is left in comments."""
    controls = case.controls
    check_case(controls)
    snapshot = case.latest()
    fields = _volume_fields(snapshot)
    return joined(
        _head(controls, snapshot),
        _case(case, controls),
        _sensors(case, controls, snapshot, fields),
        _actuators(snapshot, fields),
        _entries(case),
    )


def _volume_fields(snapshot: Snapshot) -> dict[str, str]:
    """The class of each scalar and vector field, without old time levels."""
    classes = {}
    for name in snapshot.fields:
        with contextlib.suppress(ValueError):
            classes[name] = word(snapshot.field(name)["FoamFile"], "class")
    wanted = ("volScalarField", "volVectorField")
    return {name: kind for name, kind in classes.items() if kind in wanted and not name.endswith(("_0", ".orig", "~"))}


def _head(controls: Dictionary, snapshot: Snapshot) -> Iterator[str]:
    step_s = number(controls, "deltaT") or time_step_s(snapshot.folder)
    step = f"deltaT {step_s:g} s" if step_s else "deltaT could not be read"
    yield f"# {word(controls, 'application') or 'OpenFOAM'}, {step}, latest time {snapshot.folder.name}"
    yield "# Fill in the lines marked TODO. Paths start at this file's folder."
    yield f"format = {TASK_FORMAT}"
    for key, periods, meaning in (("period", 1, "from one action to the next"), ("duration", PERIODS, "of an episode")):
        line = f"{key} = {periods * STEPS_IN_PERIOD * step_s:.12g}" if step_s else f"# {key} = SECONDS"
        yield f"{line}  # TODO: seconds {meaning}"
    yield '# observe = ["SENSOR"]  # TODO: sensors from below, or formulas'
    yield '# reward = "-abs(SENSOR)"  # TODO: a formula, evaluated at the end of each period'
    yield '# fail_when = "abs(SENSOR) > 1000"  # ends an episode before the solver overflows'
    yield ""
    yield "[actions]  # TODO: [low, high] for each actuator that the policy sets"
    yield "# ACTUATOR = [-1, 1]"


def _case(case: Case, controls: Dictionary) -> Iterator[str]:
    yield "[openfoam]"
    yield f"case = {quoted(str(case.path))}"
    names = [f"{time_s:.15g}" for time_s in case.times][-MOST_LISTED:]
    others = f"; the case also has {', '.join(names[:-1])}" if len(names) > 1 else ""
    yield f"snapshots = [{names[-1]}]  # each episode starts from one of these times{others}"
    ranks = int(number(case.entries_if_readable("system/decomposeParDict"), "numberOfSubdomains") or 4)
    command = f"mpirun -n {ranks} {word(controls, 'application') or 'SOLVER'} -parallel"
    yield f"# command = {quoted(command)}  # decomposes the case; give the full path of OpenFOAM's own mpirun"


def _sensors(case: Case, controls: Dictionary, snapshot: Snapshot, fields: dict[str, str]) -> Iterator[str]:
    points = snapshot.mesh.points
    middle = point_text((points.min(axis=0) + points.max(axis=0)) / 2)
    yield "[openfoam.sensors]  # TODO"
    yield f"# Probes. The mesh lies within {box_text(points)} m."
    for name, kind in fields.items():
        component = ', component = "x"' if kind == "volVectorField" else ""
        line = f"{_name(name, 'probe')} = {{ field = {quoted(name)}, at = {middle}{component} }}"
        yield f"# {line}{_unit(snapshot.unit(name))}"
    functions = controls.get("functions")
    for function in functions if isinstance(functions, dict) else ():
        yield f"# Columns of {function}. The reward reads their means over a period."
        lines = list(_columns(case, function))
        yield from lines or [f'# {_name(function)} = {{ function = {quoted(function)}, column = "NAME" }}']


def _columns(case: Case, function: str) -> Iterator[str]:
    """Those of the files that the user's last run has left."""
    written = list(time_folders(case.path / "postProcessing" / function).values())
    paths = sorted(path for folder in written[-1:] for path in folder.iterdir() if path.is_file())
    for path in paths[:MOST_LISTED]:
        names, cells = head_of(path)
        file = f", file = {quoted(path.name)}" if len(paths) > 1 else ""
        prefix = [function, path.stem] if len(paths) > 1 else [function]
        # Probes have numbers for names, or none.
        is_named = len(names) > 1 and not names[1].isdigit()
        # A word, such as a patch's name, marks a row.
        marks = {index: cell for index, cell in enumerate(cells) if re.match(r"[A-Za-z]", cell)}
        row = f", row = {quoted(marks[1])}" if 1 in marks else ""
        for index, name in enumerate(names if is_named else cells):
            if 0 < index <= MOST_LISTED and index not in marks:
                is_tuple = (not is_named or len(names) == len(cells)) and cells[index].startswith("(")
                column = f"column = {quoted(name) if is_named else index}"
                component = ', component = "x"' if is_tuple else ""
                key = _name(*prefix, name if is_named else str(index))
                yield f"# {key} = {{ function = {quoted(function)}{file}, {column}{row}{component} }}"


def _actuators(snapshot: Snapshot, fields: dict[str, str]) -> Iterator[str]:
    yield "[openfoam.actuators]  # TODO: add box = [[x, y, z], [x, y, z]] to act on a part of a patch"
    for patch in snapshot.mesh.patches.values():
        if patch.can_be_set:
            centres = snapshot.mesh.faces(patch).centres
            yield f"# {patch.name}: a {patch.type} of {len(patch.faces):,} faces, with centres in {box_text(centres)}"
            for name in fields:
                with contextlib.suppress(ValueError):
                    yield from _actuators_of(snapshot, patch, name, fields[name])


def _actuators_of(snapshot: Snapshot, patch: Patch, field: str, kind: str) -> Iterator[str]:
    """Yield a line for each actuator that a task could have for this field."""
    if word(snapshot.condition(field, patch), "type") not in FIXED_CONDITIONS:
        return
    place = f"patch = {quoted(patch.name)}"
    offers = {}
    if kind == "volScalarField":
        offers[field] = f'type = "value", {place}, field = {quoted(field)}'
    elif field == "U":
        offers["jet"] = f'type = "blowing", {place}'
        if axis := _axis(snapshot, patch):
            offers["spin"] = f'type = "rotation", {place}, {axis}'
    for suffix, keys in offers.items():
        with contextlib.suppress(ValueError):
            section = read_section(ActuatorSection, "", tomllib.loads(f"offer = {{ {keys} }}")["offer"])
            unit = Actuators({suffix: [section]}, snapshot).variables[suffix].unit
            yield f"# {_name(patch.name, suffix)} = {{ {keys} }}{_unit(unit)}"


def _axis(snapshot: Snapshot, patch: Patch) -> str:
    """Return the keys `origin` and `axis` of a round wall that the fluid surrounds, or nothing."""
    # In a wedge, a round outline is the section of a sphere or a ring.
    if patch.type != "wall" or any(other.type == "wedge" for other in snapshot.mesh.patches.values()):
        return ""
    faces = snapshot.mesh.faces(patch)
    rotation = find_axis(faces)
    if rotation is None or ((faces.centres - rotation.origin) * faces.normals).sum() <= 0:
        return ""
    return f"origin = {point_text(rotation.origin)}, axis = {point_text(rotation.axis)}"


def _entries(case: Case) -> Iterator[str]:
    yield "[openfoam.entries]  # numbers in the case's dictionaries, for [parameters] and [random]"
    for key in case.entries_if_readable(PROPERTIES):
        with contextlib.suppress(ValueError):
            variable = read_entry(read_section(EntrySection, "", {"file": PROPERTIES, "entry": key}), case).variable
            line = f"{_name(key)} = {{ file = {quoted(PROPERTIES)}, entry = {quoted(key)} }}"
            yield f"# {line}  # {variable.start:g} {variable.unit}".rstrip()


def _name(*parts: str) -> str:
    """A name that a formula takes without quotes."""
    return as_key("_".join(re.findall(r"[^\W_]+", " ".join(parts))))


def _unit(unit: str) -> str:
    return f"  # [{unit}]" if unit else ""
