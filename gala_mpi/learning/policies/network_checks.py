"""Whether a user's network is a function of one observation and its registered parameters alone.

Rollouts, updates, evaluation and exported files use different batches, so any other network gives each of them a
different policy.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from gala_mpi.user_code import EndedProgramError, summary, user_code

ROWS = 5
# Of the largest feature. Kernels for different batch sizes round differently.
TOLERANCE = 1e-3
USES_BATCH = (
    "its output for one observation depends on the rest of the batch; use LayerNorm or GroupNorm instead of BatchNorm, "
    "and do not reduce or attend over axis 0"
)


def flaw_of(module: nn.Module, shape: tuple[int, ...]) -> str:
    """Say why a user's network is no function of one observation and its registered parameters alone, and the remedy.

    Rollouts, updates, evaluation and exported files use different batches, so such a network would give each of them a
    different policy. It is tried on inputs (N, *shape) on the CPU. The result is empty if nothing is found.
    """
    if any(isinstance(part, _BatchNorm) for part in module.modules()):
        return USES_BATCH
    inputs = torch.rand(ROWS, *shape, generator=torch.Generator().manual_seed(0))
    modes = {part: part.training for part in module.modules()}
    try:
        with torch.random.fork_rng(devices=[]), torch.enable_grad(), user_code(lambda: "checking the network"):
            return _probe(module, inputs)
    except EndedProgramError:
        raise
    except Exception as error:
        return f"it fails on a batch of 1 or {ROWS} observations ({summary(error)}); it must take any batch size"
    finally:
        for part, training in modes.items():
            part.training = training


def _probe(module: nn.Module, inputs: torch.Tensor) -> str:
    # Each call gets a copy: a first layer may work in place.
    before = torch.get_rng_state()
    features = module(inputs.clone())
    if not torch.equal(before, torch.get_rng_state()) or not _close(module(inputs.clone()), features, 1e-6):
        return "it draws random numbers or keeps state between calls; remove the noise, and use --core for memory"
    if (hidden := _unregistered(module, features)) is not None:
        return (
            f"it uses weights of shape {tuple(hidden.shape)} that are not among its parameters, so they are neither "
            "trained nor saved; keep them in an nn.ModuleList, nn.ModuleDict or nn.Parameter"
        )
    if not _close(module(inputs.flip(0)).flip(0), features):
        return USES_BATCH
    alone = torch.cat([module(row[None].clone()) for row in inputs])
    if alone.shape != features.shape:
        return "it drops the batch axis of a single observation; give squeeze() an axis"
    if not _close(alone, features):
        return USES_BATCH
    if not _close(module.eval()(inputs.clone()), features):
        return "its output differs between train() and eval(); make it independent of self.training"
    return ""


def _close(actual: torch.Tensor, expected: torch.Tensor, tolerance: float = TOLERANCE) -> bool:
    largest = float(expected.detach().nan_to_num(0, 0, 0).abs().max())
    return torch.allclose(actual, expected, rtol=0, atol=tolerance * largest, equal_nan=True)


def _unregistered(module: nn.Module, features: torch.Tensor) -> torch.Tensor | None:
    """Find a leaf of the autograd graph of `features` that is no parameter of the module."""
    registered = {id(parameter) for parameter in module.parameters()}
    pending: list[Any] = [features.grad_fn]
    visited: set[Any] = {None}
    while pending:
        if (node := pending.pop()) in visited:
            continue
        visited.add(node)
        leaf: torch.Tensor | None = getattr(node, "variable", None)
        if leaf is not None and id(leaf) not in registered:
            return leaf
        pending += [next_node for next_node, _ in node.next_functions]
    return None
