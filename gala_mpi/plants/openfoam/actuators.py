"""The section [openfoam.actuators]: the values that actions give to the faces of patches. Local.

A field's value on a patch is a base, plus each actuator's value times its shape. Errors are ValueError.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np

from gala_mpi.plants.openfoam.case import Snapshot
from gala_mpi.plants.openfoam.foam_file import Array, Dictionary, Place, field_values, sources_of, word
from gala_mpi.plants.openfoam.mesh import Faces, Patch, box_text
from gala_mpi.plants.openfoam.rotation import Frame, Rotation, find_frames, read_rotation
from gala_mpi.plants.plant import Variable
from gala_mpi.plants.sections import Number, Section, Text, Vector, as_vector, nearest, read_section, wrong
from gala_mpi.text_files import excerpt

KEYS_OF_TYPES = {"blowing": ("factor", "direction"), "rotation": ("factor", "origin", "axis"), "value": ()}
# Any other condition would change the flow when it is replaced by fixed values, even without an action.
FIXED_CONDITIONS = ("noSlip", "fixedValue", "rotatingWallVelocity", "surfaceNormalFixedValue")
# These set no values of their own, so that an MRF zone can give them its velocity.
CARRIED_CONDITIONS = ("noSlip", "fixedValue")
# These pay no heed to an entry `value`.
COMPUTED_AT_START = ("noSlip", "surfaceNormalFixedValue")


def _as_direction(label: str, value: object) -> list[float]:
    vector = as_vector(label, value)
    if not any(vector):
        raise wrong(label, value, "a direction, such as [0, 0, 1]")
    return [part / math.hypot(*vector) for part in vector]


def _as_corners(label: str, value: object) -> list[tuple[float, ...]]:
    if not isinstance(value, list) or len(value) != 2:
        raise wrong(label, value, "two corners, such as [[0, 0, 0], [1, 1, 1]]")
    return [as_vector(label, corner) for corner in value]


UnitVector = Annotated[list[float], _as_direction, "[0, 0, 1]"]


class ActuatorSection(Section, frozen=True):
    """One part of an actuator of [openfoam.actuators]. `KEYS_OF_TYPES` says which types take the last four keys."""

    type: Annotated[Literal["blowing", "rotation", "value"], '"blowing"']
    patch: Annotated[Text, '"wall"']
    field: Annotated[Text, '"T"'] | None = None
    box: Annotated[list[Vector], _as_corners] | None = None
    factor: Number | None = None
    direction: UnitVector | None = None
    origin: Annotated[Vector, "[0, 0, 0]"] | None = None
    axis: UnitVector | None = None


@dataclass
class Boundary:
    """A field on a patch. All values are (faces, components).

    Attributes:
        initial: The values before the solver's first step.
        uncontrolled: Those that the case itself holds from then on; None if its condition is no fixed one.
        base: Those to which the actuators add.
        shapes: What each actuator adds at a value of 1.
        frames: The MRF zones that rotate some of the faces.
        sources: The places in the case's files on which the base depends.
    """

    patch: str
    field: str
    faces: Faces
    initial: Array
    uncontrolled: Array | None
    base: Array
    shapes: dict[str, Array]
    frames: list[Frame]
    sources: set[Place]

    def values(self, actuators: Mapping[str, float]) -> Array:
        """The field (faces, components), given the value of each actuator by its name."""
        return sum((actuators[name] * shape for name, shape in self.shapes.items()), self.base)


class Actuators:
    """What the actuators do to one `snapshot`. Each has one or more `parts`, which it moves together."""

    def __init__(self, parts: Mapping[str, list[ActuatorSection]], snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._boundaries: dict[tuple[str, str], Boundary] = {}
        self.variables: dict[str, Variable] = {}
        for name, sections in parts.items():
            variables = [self._add(name, section) for section in sections]
            if len({variable.unit for variable in variables}) > 1:
                raise ValueError(f"the parts of the actuator {name} differ in their units; make several actuators")
            self.variables[name] = variables[0]
        self.boundaries = list(self._boundaries.values())
        for boundary in self.boundaries:
            _check_sides(boundary)

    def _add(self, name: str, section: ActuatorSection) -> Variable:
        kind = section.type
        for key in ("factor", "direction", "origin", "axis"):
            if getattr(section, key) is not None and key not in KEYS_OF_TYPES[kind]:
                raise ValueError(f"{section.label(key)} has no meaning for the type {kind}; delete it")
        patch = self._patch(section)
        faces = self._snapshot.mesh.faces(patch)
        chosen = _within_box(section, faces)
        if kind == "value":
            return self._add_value(name, section, patch, chosen)
        field_name = section.field or "U"
        self._check_class(section, field_name, "volVectorField")
        boundary = self._boundary(section, patch, field_name, is_replaced=False)
        shape = _blowing(section, faces) if kind == "blowing" else _rotation(section, faces)
        shape = (1.0 if section.factor is None else section.factor) * shape * chosen[:, None]
        boundary.shapes[name] = boundary.shapes.get(name, 0) + shape
        return Variable("input", "m/s" if kind == "blowing" else "rad/s")

    def _add_value(self, name: str, section: ActuatorSection, patch: Patch, chosen: Array) -> Variable:
        field_name = section.require("field")
        self._check_class(section, field_name, "volScalarField")
        boundary = self._boundary(section, patch, field_name, is_replaced=bool(chosen.all()))
        for other, shape in boundary.shapes.items():
            if shape[chosen].any():
                raise ValueError(f"{other} and {name} set {field_name} on the same faces; give each a box of its own")
        start = float(boundary.base[chosen].mean())
        boundary.base = boundary.base * ~chosen[:, None]
        boundary.shapes[name] = boundary.shapes.get(name, 0) + chosen[:, None].astype(float)
        return Variable("input", self._snapshot.unit(field_name), start=start)

    def _patch(self, section: ActuatorSection) -> Patch:
        name = section.patch
        patches = {key: patch for key, patch in self._snapshot.mesh.patches.items() if patch.can_be_set}
        if name not in patches:
            raise ValueError(f"{section.label('patch')}: no patch {excerpt(name)} can be set; {nearest(name, patches)}")
        return patches[name]

    def _check_class(self, section: ActuatorSection, field_name: str, expected: str) -> None:
        found = word(self._snapshot.field(field_name)["FoamFile"], "class")
        if found != expected:
            raise ValueError(f"{section.label('field')}: {field_name} is a {found}; this type needs a {expected}")

    def _boundary(self, section: ActuatorSection, patch: Patch, field_name: str, *, is_replaced: bool) -> Boundary:
        """The boundary, at first with the snapshot's values. Unless all are replaced, they must be fixed ones."""
        if (patch.name, field_name) in self._boundaries:
            return self._boundaries[patch.name, field_name]
        condition = self._snapshot.condition(field_name, patch)
        kind = word(condition, "type")
        if kind not in FIXED_CONDITIONS and not is_replaced:
            raise ValueError(
                f"{section.label('patch')}: {field_name} on {patch.name} is {kind}, which fixed values cannot stand in "
                "for; make it fixedValue in the snapshot, or give the actuator a patch of its own"
            )
        faces = self._snapshot.mesh.faces(patch)
        base = _fixed_values(condition, faces)
        if base is None and is_replaced:
            inner = field_values(self._snapshot.field(field_name), "internalField")
            base = None if inner is None else inner.mean(axis=0, keepdims=True)
        components = 1 if word(self._snapshot.field(field_name)["FoamFile"], "class") == "volScalarField" else 3
        shapes = ((1, components), (len(patch.faces), components))
        if base is None or base.shape not in shapes:
            raise ValueError(
                f"{self._snapshot.folder / field_name} has no values for {patch.name} that are constant and can be "
                "read; start from a time that the solver has written on this mesh, and make the patch fixedValue there"
            )
        initial = None if kind in COMPUTED_AT_START else field_values(condition, "value")
        if initial is None or initial.shape not in shapes:
            initial = base
        initial = np.broadcast_to(initial, shapes[1])
        base = np.broadcast_to(base, shapes[1])
        # Multiphase solvers have a velocity for each phase, such as U.air.
        frames = find_frames(self._snapshot, patch) if field_name.partition(".")[0] == "U" else []
        sources = sources_of(condition)
        for frame in frames:
            if kind not in CARRIED_CONDITIONS:
                raise ValueError(
                    f"{section.label('patch')}: {patch.name} is {kind}, but also rotates with the MRF zone "
                    f"{frame.name}; make it noSlip, or add it to that zone's nonRotatingPatches"
                )
            base = np.where(frame.carries[:, None], frame.rotation.velocity(faces), base)
            sources |= sources_of(frame.entries)
        boundary = Boundary(
            patch=patch.name,
            field=field_name,
            faces=faces,
            initial=initial,
            uncontrolled=base if kind in FIXED_CONDITIONS else None,
            base=base,
            shapes={},
            frames=frames,
            sources=sources,
        )
        self._boundaries[patch.name, field_name] = boundary
        return boundary


def read_actuators(tables: Mapping[str, Any]) -> dict[str, list[ActuatorSection]]:
    """Read the parts of each actuator of [openfoam.actuators], which has one table or a list of them."""
    parts = {}
    for name, given in tables.items():
        several = given if isinstance(given, list) and given else [given]
        parts[name] = [read_section(ActuatorSection, f"openfoam.actuators.{name}", one) for one in several]
    if not parts:
        example = 'jet = { type = "blowing", patch = "NAME" }'
        raise ValueError(f"it has no actuators; add a section [openfoam.actuators] with a line such as {example}")
    return parts


def _check_sides(boundary: Boundary) -> None:
    """Refuse different values for faces that have one centre: the solver finds a face's value by that alone."""
    front, back = boundary.faces.back_to_back.T
    for values in (boundary.base, *boundary.shapes.values()):
        if not np.allclose(values[front], values[back], rtol=0, atol=1e-6 * np.abs(values).max()):
            raise ValueError(
                f"{boundary.patch} is both sides of a wall without thickness, which cannot get different values of "
                f"{boundary.field}; give each side a patch of its own, and the actuator a list with a table for each"
            )


def _fixed_values(condition: Dictionary, faces: Faces) -> Array | None:
    """A condition's values (faces or 1, components); None if they cannot be read, or change with time.

    Where the solver computes them, the entry `value` may be missing or a mere placeholder.
    """
    kind = word(condition, "type")
    if kind == "noSlip":
        return np.zeros((1, 3))
    if kind == "surfaceNormalFixedValue":
        outflow = field_values(condition, "refValue")
        if outflow is None or outflow.shape not in ((1, 1), (len(faces.normals), 1)) or "ramp" in condition:
            return None
        return -outflow * faces.normals
    if kind == "rotatingWallVelocity":
        rotation = read_rotation(condition)
        return rotation.sliding_velocity(faces) if rotation else None
    return field_values(condition, "value")


def _within_box(section: ActuatorSection, faces: Faces) -> Array:
    """Whether each face's centre lies between two corners."""
    if section.box is None:
        return np.ones(len(faces.centres), bool)
    low, high = np.sort(section.box, axis=0)
    chosen: Array = ((low <= faces.centres) & (faces.centres <= high)).all(axis=1)
    if not chosen.any():
        raise ValueError(f"{section.label('box')} holds no face's centre; they lie within {box_text(faces.centres)}")
    return chosen


def _blowing(section: ActuatorSection, faces: Faces) -> Array:
    """Return the velocity at 1 m/s."""
    return faces.normals if section.direction is None else np.array([section.direction])


def _rotation(section: ActuatorSection, faces: Faces) -> Array:
    axis = np.array(section.require("axis"))
    return Rotation(np.array(section.require("origin")), axis).sliding_velocity(faces)
