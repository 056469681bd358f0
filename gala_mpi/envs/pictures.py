"""Simulators that can be looked at: the first one also gives the picture that it shows to people. Local."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.rows import RowVectorEnv
from gala_mpi.user_code import SimulatorError

Picture = npt.NDArray[np.uint8]
FRAMES_A_S = 30


@dataclass(frozen=True)
class Shown:
    """Simulators, `look` for what the first shows now, (H, W, 3), and how many pictures make a second."""

    simulators: Simulators
    look: Callable[[], Picture]
    rate: Callable[[], float]
    stop: Callable[[], None] = lambda: None
    """Ends the work that only pictures need."""

    @property
    def per_second(self) -> float:
        """Pictures per second, after a reset."""
        return self.rate()


def rendered_view(simulators: Simulators) -> Shown:
    """A view of one group of `rendered` simulators. Its `look` raises SimulatorError if there is no picture."""
    (group,) = simulators.groups
    assert isinstance(group, RowVectorEnv)
    return Shown(simulators, lambda: as_bytes(group.picture()[0]), lambda: group.picture()[1] or FRAMES_A_S)


def as_bytes(picture: npt.NDArray[Any]) -> Picture:
    """A rendered picture, grey, RGB or RGBA, as RGB bytes. Raises SimulatorError if it is none."""
    planes = picture[..., None] if picture.ndim == 2 else picture
    if planes.ndim != 3 or planes.shape[2] not in (1, 3, 4) or planes.dtype.kind not in "biuf" or not planes.size:
        raise SimulatorError(f"render gave {picture.dtype} of shape {picture.shape}, not a picture (H, W, 3)")
    planes = planes.repeat(3, 2) if planes.shape[2] == 1 else planes[..., :3]
    # Real numbers go from 0 to 1, with some overshoot, or else to 255.
    if planes.dtype.kind in "bf" and planes.max() < 2:
        planes = planes * 255.0
    found: Picture = planes.clip(0, 255).astype(np.uint8, copy=False)
    return found


def resized(picture: Picture, size: tuple[int, ...]) -> Picture:
    """The picture with this (height, width), by the nearest pixels."""
    if picture.shape[:2] == size:
        return picture
    rows, columns = (np.arange(new) * old // new for new, old in zip(size, picture.shape[:2], strict=True))
    return picture[np.ix_(rows, columns)]
