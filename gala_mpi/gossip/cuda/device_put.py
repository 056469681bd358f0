"""Messages to other nodes that a CUDA-aware MPI library reads straight from the device.

The protocol is that of `background`, and the receiver's slot is in host memory as ever. Only the payload of each of the
sender's three snapshots lies on its device. It changes hands with its snapshot:

    word       written by                                        read by
    payload    the device, beside the training, while its        MPI, in the progress thread's Put, after `publish`;
               snapshot is the spare one                         and that comes after the device's event

The host never sees such a payload. So the device makes its part of the checksum: the `digest`.

A library that is not CUDA-aware ends the process when it is given such memory, or sends something else. So this way is
taken only where another job has tried it (`put_probe`).

Growth: three payloads of device memory for each out-neighbour on another node.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

import torch

from gala_mpi.gossip.cuda.driver import Device
from gala_mpi.gossip.transport.background import BackgroundOutbox, DevicePayload, MessageBuffer

if TYPE_CHECKING:
    from gala_mpi.gossip.transport.mailbox import About, Delivery

# Those of src/native/checksum.c, with a sign: torch computes with no unsigned numbers of 64 bits.
STRIDE = 0x9E3779B185EBCA87 - 2**64
ROUNDS = ((30, 0xBF58476D1CE4E5B9 - 2**64), (27, 0x94D049BB133111EB - 2**64), (31, 1))


def digest(words: torch.Tensor) -> torch.Tensor:
    """Compute `_native.digest` of int64 words (n,) where they lie, as an int64 (), without waiting for a device."""
    mixed = torch.arange(1, len(words) + 1, device=words.device).mul_(STRIDE).add_(words)
    for shift, factor in ROUNDS:
        mixed.bitwise_xor_((mixed >> shift).bitwise_and_(2 ** (64 - shift) - 1)).mul_(factor)
    return mixed.sum()


class DevicePuts:
    """Payloads of `nbytes` on `device`, for those of the `deliveries` that a progress thread carries: its `outboxes`.

    Raises RuntimeError if the device has no room. It is freed after the progress thread has ended.
    """

    def __init__(self, device: Device, deliveries: Iterable[Delivery], nbytes: int) -> None:
        self._device = device
        self._nbytes = nbytes
        self.outboxes = [delivery for delivery in deliveries if isinstance(delivery, BackgroundOutbox)]
        snapshots = [snapshot for outbox in self.outboxes for snapshot in outbox.snapshots]
        # Not torch's memory: MPI libraries register whole allocations with the network, and remember them.
        self._memory = device.allocate(len(snapshots) * -(-nbytes // 8) * 8) if snapshots else None
        parts = () if self._memory is None else self._memory.chunk(len(snapshots))
        self._payloads: dict[MessageBuffer, torch.Tensor] = dict(zip(snapshots, parts, strict=True))
        self._digest = device.page_locked(8).view(torch.int64)

    def fill(self, outboxes: Iterable[BackgroundOutbox], *parts: torch.Tensor) -> None:
        """Make the next payload of some outboxes of these bytes, one part after the other: a part of some work."""
        first, *others = (self._payloads[outbox.spare] for outbox in outboxes)
        for place, part in zip(first[: self._nbytes].split_with_sizes([len(p) for p in parts]), parts, strict=True):
            place.copy_(part, non_blocking=True)
        first[self._nbytes :].zero_()
        for other in others:
            other.copy_(first)
        self._digest.copy_(digest(first.view(torch.int64)), non_blocking=True)

    def publish(self, outbox: BackgroundOutbox, about: About) -> None:
        """Leave that payload for the progress thread, once the work is done."""
        address = partial(self._device.address_for_mpi, self._payloads[outbox.spare])
        outbox.publish_from_device(DevicePayload(address, int(self._digest) % 2**64), self._nbytes, about)

    def free(self) -> None:
        """Free the payloads. What a device that has failed does not free goes with the process."""
        if self._memory is not None:
            with contextlib.suppress(RuntimeError):
                self._device.free(self._memory)
            self._memory = None
            self._payloads = {}
