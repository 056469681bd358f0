"""Rollouts in checkpoints, so that a resume keeps the simulator steps that were paid for."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from gala_mpi.envs.spaces import Array

# Of one rank's rollout. A checkpoint may hold two: the one under way, and the window of interleaved PPO.
LARGEST_BYTES = 128 * 2**20
Tensors = Mapping[str, torch.Tensor]


def pack_tensors(prefix: str, tensors: Tensors) -> dict[str, Array]:
    """Return the tensors as a checkpoint takes them, under a prefix. On a CPU that makes no copy."""
    return {f"{prefix}.{name}": tensor.cpu().numpy() for name, tensor in tensors.items() if tensor.numel()}


def unpack_tensors(prefix: str, state: Mapping[str, Array], like: Tensors, choices: tuple[int, ...]) -> Tensors | None:
    """Return the tensors that `pack_tensors` was given, or None unless they are all there and valid.

    Args:
        prefix: What their names begin with.
        state: The arrays of a checkpoint.
        like: Tensors with the names, shapes, types and device that they must have.
        choices: The options of each dimension of a discrete action.
    """
    tensors = {}
    for name, model in like.items():
        if (stored := state.get(f"{prefix}.{name}")) is None and model.numel():
            return None
        tensor = torch.zeros_like(model) if stored is None else torch.tensor(stored, device=model.device)
        if tensor.shape != model.shape or tensor.dtype != model.dtype or not tensor.isfinite().all():
            return None
        tensors[name] = tensor
    actions = tensors["actions"]
    if choices and ((actions < 0) | (actions >= torch.tensor(choices, device=actions.device))).any():
        return None
    return tensors


def read_counters(state: Mapping[str, Array], name: str, length: int) -> list[int] | None:
    """Return the `length` integers from 0 on that are stored under this name, or None if it has anything else."""
    stored = state.get(name)
    if stored is None or stored.shape != (length,) or stored.dtype != "int64" or (stored < 0).any():
        return None
    integers: list[int] = stored.tolist()
    return integers


def is_valid_stream(stream: torch.Tensor) -> bool:
    """Return whether a CPU generator of this state reads only its own words. torch takes one that reads beyond.

    After the seed come how many of its 624 words are left (int32), whether it is seeded (int32), and which is next
    (int64). The first and the last always make 625, but for 1 and 0 of a new generator.
    """
    if stream.dtype != torch.uint8 or stream.ndim != 1 or len(stream) < 24:
        return False
    left = int(stream[8:12].view(torch.int32))
    position = int(stream[16:24].view(torch.int64))
    return (left, position) == (1, 0) or (left + position == 625 and 1 <= position <= 624)
