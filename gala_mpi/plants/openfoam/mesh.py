"""The patches of an OpenFOAM mesh, and where their faces are. Errors are ValueError and OSError. Local."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from gala_mpi.plants.openfoam.foam_file import (
    Array,
    Block,
    Dictionary,
    Reader,
    content_of,
    dictionaries,
    exists,
    listed_words,
    matches,
    number,
    word,
)

# The mesh decides the condition on these, so they cannot be given values.
CONSTRAINED = ("empty", "wedge", "symmetry", "cyclic", "processor", "overset", "nonuniformTransformCyclic")
LARGEST_M = 1e30
# Faces coincide if their centres are closer than this share of the patch's largest coordinate.
COINCIDENT = 1e-9
# A direction along which the faces of no regular mesh line up.
OBLIQUE = np.sqrt([2.0, 3.0, 5.0])


@dataclass(frozen=True)
class Patch:
    """A part of the boundary: the `faces` of these numbers."""

    name: str
    type: str
    groups: tuple[str, ...]
    faces: range

    @property
    def can_be_set(self) -> bool:
        """Whether it can be an actuator."""
        return bool(self.faces) and not self.type.startswith(CONSTRAINED)

    def is_named_by(self, key: str) -> bool:
        """Whether a name or a pattern in quotes means it, or one of its groups."""
        return any(matches(key, name) for name in (self.name, *self.groups))


@dataclass(frozen=True)
class Faces:
    """The `centres` (faces, 3) of a patch's faces in m, and their unit `normals` (faces, 3) into the fluid."""

    centres: Array
    normals: Array

    @functools.cached_property
    def back_to_back(self) -> Array:
        """The pairs (pairs, 2) of faces that have one centre, as the two sides of a wall without thickness do."""
        order = np.argsort(self.centres @ OBLIQUE)
        pairs = np.column_stack([order[:-1], order[1:]])
        gaps = np.linalg.norm(self.centres[pairs[:, 0]] - self.centres[pairs[:, 1]], axis=1)
        coincident: Array = pairs[gaps <= COINCIDENT * np.abs(self.centres).max()]
        return coincident


class Mesh:
    """The mesh whose files lie in these `folders`. Of each file the first counts, as a moved mesh has only points.

    The last folder has the faces.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        self.folders = folders
        self._faces: dict[str, Faces] = {}
        self.patches: dict[str, Patch] = {}
        for name, entries in self._named_parts("boundary").items():
            first = int(number(entries, "startFace") or 0)
            faces = range(first, first + int(number(entries, "nFaces") or 0))
            groups = listed_words(entries, "inGroups")
            kind = word(entries, "type")
            self.patches[name] = Patch(name, kind, (*groups, *(["wall"] if kind == "wall" else [])), faces)

    @functools.cached_property
    def points(self) -> Array:
        """The vertices (points, 3), in m."""
        points = self._open("points").block("vector").array().astype(np.float64)
        if not (len(points) and np.abs(points).max() < LARGEST_M):
            raise self._damaged()
        return points

    def faces(self, patch: Patch) -> Faces:
        """The geometry of a patch."""
        if patch.name not in self._faces:
            try:
                points = self.points
                with np.errstate(all="raise", under="ignore"):
                    measured = [_measure(points[corners]) for corners in self._corners(patch.faces)]
            except (IndexError, FloatingPointError) as error:
                raise self._damaged() from error
            centres, normals = np.array(measured).transpose(1, 0, 2)
            self._faces[patch.name] = Faces(centres, normals)
        return self._faces[patch.name]

    def borders_zone(self, patch: Patch, zone: str) -> Array:
        """Return whether each face of a patch belongs to a cell of the cell zone of this name."""
        zones = self._named_parts("cellZones") if exists(self.folders[-1] / "cellZones") else {}
        if "cellLabels" not in zones.get(zone, {}):
            raise ValueError(
                f"the mesh in {self.folders[-1]} has no cell zone {zone}; run topoSet, or the case's Allrun"
            )
        block = zones[zone]["cellLabels"][-1]
        cells = block.array() if isinstance(block, Block) else np.array(listed_words(zones[zone], "cellLabels"), int)
        owners = self._open("owner").block("label").array()[patch.faces.start : patch.faces.stop, 0]
        return np.isin(owners, cells)

    def _named_parts(self, name: str) -> dict[str, Dictionary]:
        """Read a list of named dictionaries, which may lack its count."""
        reader = self._open(name)
        if reader.peek().isdigit():
            reader.token()
        reader.expect(r"\(")
        return dictionaries(reader.entries())

    def _damaged(self) -> ValueError:
        return ValueError(f"the mesh in {self.folders[0]} is damaged; run checkMesh")

    def _open(self, name: str) -> Reader:
        paths = [folder / name for folder in self.folders]
        path = next(filter(exists, paths), paths[-1])
        return Reader(content_of(path), path)

    def _corners(self, faces: range) -> list[Array]:
        """The numbers of each face's points."""
        reader = self._open("faces")
        if word(reader.header, "class") == "faceCompactList":
            offsets = reader.block("label").array()[:, 0].astype(int)
            corners = reader.block("label").array()[:, 0]
            return [corners[offsets[face] : offsets[face + 1]].astype(int) for face in faces]
        count = int(reader.expect("[0-9]+"))
        reader.expect(r"\(")
        # The boundary's faces come last, so most of a large file is never split.
        texts = reader.content[reader.position : reader.content.rindex(b")")].rsplit(b")", count - faces.start + 1)
        first = count + 1 - len(texts)
        return [np.array(texts[face - first].rpartition(b"(")[2].split(), int) for face in faces]


def point_text(point: Array) -> str:
    """A point as a task file has it."""
    return f"[{', '.join(f'{value:z.6g}' for value in point.round(12))}]"


def box_text(points: Array) -> str:
    """The corners of the box around these points (points, 3), as a task file has them."""
    return f"[{point_text(points.min(axis=0))}, {point_text(points.max(axis=0))}]"


def _measure(corners: Array) -> tuple[Array, Array]:
    """A polygon's centroid and inward normal, from the triangles between its edges and the mean of its corners."""
    middle = corners.sum(axis=0) / len(corners)
    spokes = corners - middle
    following = np.roll(spokes, -1, axis=0)
    triangles = np.cross(spokes, following)
    areas = np.linalg.norm(triangles, axis=1)
    outward = triangles.sum(axis=0)
    return middle + areas @ (spokes + following) / (3 * areas.sum()), -outward / np.linalg.norm(outward)
