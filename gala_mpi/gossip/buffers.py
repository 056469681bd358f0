"""A model's buffers stay local, so ranks that start with different ones train different functions."""

from __future__ import annotations

import logging
import zlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


def warn_of_unequal_buffers(model: object, comm: Intracomm) -> None:
    """Warn on rank 0 if a dense buffer has other values on some rank. Collective; rank 0 gets a name from each."""
    own = _checksums(model)
    first = comm.bcast(own)
    unequal = comm.gather(next((name for name, value in own.items() if first.get(name) != value), None))
    if name := next(filter(None, unequal or ()), None):
        remedy = "unless you intend that, build the model with the same seed and load the same state on every rank"
        log.warning("buffer %s differs between ranks, and buffers are not broadcast; %s", name, remedy)


def _checksums(model: object) -> dict[str, int]:
    if not hasattr(model, "named_buffers"):
        return {}
    import torch

    found = {}
    for name, buffer in model.named_buffers():
        dense = type(buffer) is torch.Tensor and buffer.layout == torch.strided
        if dense and not (buffer.is_meta or buffer.is_quantized or buffer.is_nested):
            # A fresh vector can be viewed as bytes, whatever the buffer's strides.
            values = torch.empty(buffer.numel(), dtype=buffer.dtype, device="cpu").copy_(buffer.detach().flatten())
            found[name] = zlib.crc32(values.view(torch.uint8).numpy().data)
    return found
