"""Inputs: what a policy's networks work on, made of observations as simulators give them."""

from __future__ import annotations

from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gala_mpi import _learning
from gala_mpi.envs.spaces import Observations

BYTES = 255.0
STACKED = 4
PixelScaling = tuple[npt.NDArray[np.float32], npt.NDArray[np.float32], float]


def as_buffer(images: torch.Tensor) -> npt.NDArray[Any]:
    """View images (N, C, H, W) with channels last as a kernel writes them: (N, H, W, C)."""
    # NumPy has no bfloat16: its bits go as integers.
    return (images.view(torch.uint16) if images.dtype == torch.bfloat16 else images).permute(0, 2, 3, 1).numpy()


class Inputs:
    """Turns observations into what networks work on: one image as (C, H, W), and all else as one row of numbers.

    An image lies in memory with channels last, and is scaled to about 1. With `as_numbers` it is a row too. `shape` is
    that of one input.
    """

    def __init__(self, observations: Observations, *, as_numbers: bool = False) -> None:
        self.parts = observations.parts
        self._image = self.parts[0] if observations.plain and self.parts[0].sides is not None else None
        self._as_numbers = as_numbers or self._image is None
        if self._as_numbers or self._image is None:
            self.shape: tuple[int, ...] = (sum(part.size for part in self.parts),)
        else:
            self.shape = self._image.channels_first

    @cached_property
    def pixel_scaling(self) -> PixelScaling | None:
        """Each pixel's mean and factor (H, W), and the bound on inputs. None unless they are stacks of 4 frames."""
        image = self._image
        if image is None or self._as_numbers or not image.is_channels_first:
            return None
        if self.shape[0] != STACKED or image.scale != BYTES:
            return None
        return np.zeros(self.shape[1:], np.float32), np.full(self.shape[1:], 1 / BYTES, np.float32), 1.0

    def make(self, rows: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Allocate the inputs of `rows` observations, in float32 or bfloat16. The memory is not cleared."""
        layout = torch.contiguous_format if self._as_numbers else torch.channels_last
        return torch.empty(rows, *self.shape, dtype=dtype, device=device, memory_format=layout)

    def observe(self, observations: list[torch.Tensor]) -> None:
        """Note what each group of simulators shows as a rollout begins. These inputs do not depend on it."""

    def of(self, observations: torch.Tensor) -> torch.Tensor:
        """Return the inputs for observations (N, ...), in float32."""
        if self._image is None:
            return observations.flatten(1).to(torch.float32)
        frames = self._image.frames(observations)
        return frames.flatten(1) if self._as_numbers else frames

    def write(self, observations: torch.Tensor, inputs: torch.Tensor) -> None:
        """Write the inputs for observations (N, ...) into `inputs`, in one pass where that is possible."""
        image = self._image
        if image is None:
            inputs.copy_(observations.flatten(1))
        elif (
            not self._as_numbers
            and image.is_channels_first
            and image.scale == BYTES
            and observations.dtype == torch.uint8
            and observations.device.type == "cpu"
        ):
            _learning.scale_frames(observations.view(-1, *self.shape).numpy(), as_buffer(inputs))
        else:
            inputs.copy_(self.of(observations))
