"""What rotates in a case: the MRF zones at a patch, and the axis of a round body. Errors are ValueError."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from gala_mpi.plants.openfoam.case import Snapshot
from gala_mpi.plants.openfoam.foam_file import (
    Array,
    Dictionary,
    constant,
    dictionaries,
    exists,
    is_on,
    listed_words,
    read_dictionary,
    word,
)
from gala_mpi.plants.openfoam.mesh import Faces, Patch

MRF_PROPERTIES = "constant/MRFProperties"
# Fewer faces fit some axis whatever their shape.
FEWEST_FACES = 6
# As a round body turns, at most this share of its faces' speed is normal to them.
ROUND_WITHIN = 0.02


@dataclass(frozen=True)
class Rotation:
    """A rotation at `omega` rad/s about the unit vector `axis` through `origin`."""

    origin: Array
    axis: Array
    omega: float = 1.0

    def velocity(self, faces: Faces) -> Array:
        """Return the velocity (faces, 3) of the faces' centres."""
        velocity: Array = self.omega * np.cross(self.axis, faces.centres - self.origin)
        return velocity

    def sliding_velocity(self, faces: Faces) -> Array:
        """Return its part along the wall: faces only approximate a round body, and must let nothing through."""
        velocity = self.velocity(faces)
        along: Array = velocity - faces.normals * (velocity * faces.normals).sum(axis=1, keepdims=True)
        return along


def read_rotation(entries: Dictionary) -> Rotation | None:
    """Return the rotation of `origin`, `axis` and `omega`; None unless they are constant numbers."""
    omega, origin, axis = (constant(entries, key) for key in ("omega", "origin", "axis"))
    if (len(omega), len(origin), len(axis)) != (1, 3, 3) or not axis.any():
        return None
    return Rotation(origin, axis / math.hypot(*axis), float(omega[0]))


@dataclass(frozen=True)
class Frame:
    """An MRF zone, with its `name` and `entries` in MRFProperties, and whether it `carries` each face of a patch.

    The solver gives those faces the frame's velocity, and lets nothing through them. So in a copy of the case an
    actuator's patch is one of the `nonRotatingPatches`, and its tables add that velocity.
    """

    name: str
    entries: Dictionary
    rotation: Rotation
    carries: Array

    def releasing(self, patches: list[str]) -> str:
        """Return the text for MRFProperties that leaves these patches' velocity to their own condition."""
        names = [*listed_words(self.entries, "nonRotatingPatches"), *patches]
        return f"{self.name} {{ nonRotatingPatches ( {' '.join(names)} ); }}"


def find_frames(snapshot: Snapshot, patch: Patch) -> list[Frame]:
    """Find the active MRF zones that rotate some faces of a patch."""
    path = snapshot.case.path / MRF_PROPERTIES
    zones = dictionaries(read_dictionary(path, snapshot.case.path)) if exists(path) else {}
    frames = []
    for name, entries in zones.items():
        is_excluded = any(map(patch.is_named_by, listed_words(entries, "nonRotatingPatches")))
        if name == "FoamFile" or is_excluded or not is_on(entries, "active", default=True):
            continue
        carries = snapshot.mesh.borders_zone(patch, word(entries, "cellZone"))
        if not carries.any():
            continue
        if (rotation := read_rotation(entries)) is None:
            raise ValueError(
                f"{patch.name} rotates with {name} of {path}, whose omega, origin and axis are not all constant "
                "numbers; write them as such"
            )
        frames.append(Frame(name, entries, rotation, carries))
    return frames


def find_axis(faces: Faces) -> Rotation | None:
    """Find the rotation that moves the faces of a round body only along themselves; None unless there is just one."""
    if len(faces.centres) < FEWEST_FACES:
        return None
    middle = faces.centres.mean(axis=0)
    size_m = np.linalg.norm(faces.centres - middle, axis=1).max()
    _, spreads, directions = np.linalg.svd(faces.normals, full_matrices=False)
    if spreads[1] < ROUND_WITHIN * spreads[0]:
        return None
    # A rotation `axis` about the middle and a translation `shift` move a face by moments @ axis + normals @ shift.
    moments = np.cross(faces.centres - middle, faces.normals)
    shifts = -np.linalg.lstsq(faces.normals, moments, rcond=ROUND_WITHIN**2)[0]
    leaks = moments + faces.normals @ shifts
    largest_leak = ROUND_WITHIN * size_m * math.sqrt(len(leaks))
    if spreads[2] < ROUND_WITHIN**2 * spreads[0]:
        # A cylinder. If it is one cell long, its centres and normals would fit a sphere as well.
        axis = directions[2]
    else:
        _, sizes, axes = np.linalg.svd(leaks, full_matrices=False)
        if sizes[1] < largest_leak:
            return None
        axis = axes[2]
    if np.linalg.norm(leaks @ axis) > largest_leak:
        return None
    origin = middle + np.cross(axis, shifts @ axis)
    digits = 6 - math.ceil(math.log10(size_m))
    return Rotation(origin.round(digits), (axis * np.sign(axis[np.abs(axis).argmax()])).round(6))
