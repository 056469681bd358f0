"""Simulators that can be looked at: the first one also gives the picture that it shows to people."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.environments import Simulators
from gala_mpi.user_code import SimulatorError

Picture = npt.NDArray[np.uint8]
FRAMES_A_S = 30


class Camera:
    """Takes pictures of the first of one group of `rendered` simulators, from their next reset on."""

    def __init__(self, simulators: Simulators) -> None:
        self.simulators = simulators
        (self._vector,) = simulators.groups
        self._vector.begin_pictures()

    @property
    def per_second(self) -> float:
        """The pictures that make a second, after a reset."""
        return self._vector.picture()[1] or FRAMES_A_S

    def look(self) -> Picture:
        """Return what the simulator shows now, (H, W, 3). Raises SimulatorError if there is no picture."""
        return as_bytes(self._vector.picture()[0])

    def stop(self) -> None:
        """End the work that only pictures need."""
        self._vector.end_pictures()


def as_bytes(picture: npt.NDArray[Any]) -> Picture:
    """Convert a rendered picture, grey, RGB or RGBA, to RGB bytes. Raises SimulatorError if it is none."""
    planes = picture[..., None] if picture.ndim == 2 else picture
    if planes.ndim != 3 or planes.shape[2] not in (1, 3, 4) or planes.dtype.kind not in "biuf" or not planes.size:
        raise SimulatorError(f"render gave {picture.dtype} of shape {picture.shape}, not a picture (H, W, 3)")
    planes = planes.repeat(3, 2) if planes.shape[2] == 1 else planes[..., :3]
    # Real numbers go from 0 to 1, with some overshoot, or else to 255.
    if planes.dtype.kind in "bf" and planes.max() < 2:
        planes = planes * 255.0
    converted: Picture = planes.clip(0, 255).astype(np.uint8, copy=False)
    return converted


def resized(picture: Picture, size: tuple[int, ...]) -> Picture:
    """Return the picture with this (height, width), by the nearest pixels."""
    if picture.shape[:2] == size:
        return picture
    rows, columns = (np.arange(new) * old // new for new, old in zip(size, picture.shape[:2], strict=True))
    return picture[np.ix_(rows, columns)]
