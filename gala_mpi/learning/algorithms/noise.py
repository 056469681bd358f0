"""Noise in the space of parameters (Plappert et al. 2018): a rank explores with a policy near its own."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import numpy as np
import torch


@contextlib.contextmanager
def perturbed(data: torch.Tensor, norm: float, stream: Sequence[int]) -> Iterator[torch.Tensor | None]:
    """Move the parameters (n,) by `norm` in a random direction, yield that noise, and move them back afterwards.

    `stream` seeds the direction. What is added to the parameters meanwhile stays, up to rounding. A norm of 0 does
    nothing.
    """
    if not norm:
        yield None
        return
    noise = torch.from_numpy(np.random.default_rng(stream).standard_normal(len(data), np.float32))
    noise = noise.mul_(norm / float(noise.norm())).to(data.device)
    data.add_(noise)
    try:
        yield noise
    finally:
        data.sub_(noise)
