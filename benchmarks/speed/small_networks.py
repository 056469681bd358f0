"""A2C's gradient of a 64 x 64 actor and critic by eager torch, NumPy, an ahead-of-time compiled graph and our C kernel.

    python benchmarks/speed/small_networks.py

Prints processor microseconds per call, the median of alternating rounds. The graph needs a C++ compiler.
"""

from __future__ import annotations

import os

os.environ["OMP_NUM_THREADS"] = "1"

import itertools
import statistics
import tempfile
import time
import timeit
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch._inductor

from gala_mpi import _native

FEATURES, ACTIONS, ROWS = 8, 4, (8, 128)
SHAPES = [pair for width in (ACTIONS, 1) for pair in itertools.pairwise((FEATURES, 64, 64, width))]
STARTS = [0, *itertools.accumulate((inputs + 1) * outputs for inputs, outputs in SHAPES)]
# Where each layer's weight and bias begin, and its inputs and outputs.
LAYERS = [(start, start + n * m, n, m) for start, (n, m) in zip(STARTS, SHAPES, strict=False)]


def gradient(library: Any, flat: Any, inputs: Any, chosen: Any, targets: Any) -> Any:
    """By NumPy or torch, without autograd. `chosen` is one-hot; `targets` (n, 1) serve as advantages and returns."""
    parts = []
    for chain in (LAYERS[:3], LAYERS[3:]):
        weights, rows = [flat[start:bias].reshape(m, n) for start, bias, n, m in chain], [inputs]
        for weight, (_, bias, _, m) in zip(weights, chain, strict=True):
            out = rows[-1] @ weight.T + flat[bias : bias + m]
            rows.append(out if len(rows) == len(chain) else library.tanh(out))
        if out.shape[1] == ACTIONS:
            odds = library.exp(out)
            grad = (odds / odds.sum(1)[:, None] - chosen) * targets
        else:
            grad = out - targets
        own: list[Any] = []
        for depth in reversed(range(len(chain))):
            own = [(grad.T @ rows[depth]).reshape(-1), grad.sum(0), *own]
            if depth:
                grad = grad @ weights[depth] * (1 - rows[depth] * rows[depth])
        parts += own
    return library.concatenate(parts)


class Graph(torch.nn.Module):
    """The same, to be exported."""

    def forward(self, flat: torch.Tensor, inputs: torch.Tensor, chosen: torch.Tensor, targets: torch.Tensor) -> Any:
        """The flat gradient."""
        return gradient(torch, flat, inputs, chosen, targets)


def candidates(count: int, folder: str) -> dict[str, Callable[[], Any]]:
    """Each way to the gradient of so many rows."""
    random = np.random.default_rng(1)
    flat, inputs, targets = (
        random.random(shape, np.float32) - 0.5 for shape in (STARTS[-1], (count, FEATURES), (count, 1))
    )
    actions, grad, rows = random.integers(ACTIONS, size=count), np.empty_like(flat), np.arange(count)
    arrays = flat, inputs, np.eye(ACTIONS, dtype=np.float32)[actions], targets
    tensors = tuple(map(torch.from_numpy, arrays))
    program, path = torch.export.export(Graph(), tensors), f"{folder}/{count}.pt2"
    graph = torch._inductor.aoti_load_package(torch._inductor.aoti_compile_and_package(program, package_path=path))
    network = flat, np.array(LAYERS).reshape(2, -1, 4), False, np.array([ACTIONS]), 0
    batch = [inputs, actions, np.zeros_like(targets), targets, targets, np.ones(count, bool)]

    def kernel() -> Any:
        _native.dense_gradient(network, *batch, rows, grad, (1.0, -1.0, 0.5, 0.0))
        return grad

    return {
        "eager torch": lambda: gradient(torch, *tensors),
        "NumPy": lambda: gradient(np, *arrays),
        "compiled graph": lambda: graph.loader.run(list(tensors))[0],
        "C": kernel,
    }


def main() -> None:
    """Check that all agree, and time them."""
    for count in ROWS:
        with tempfile.TemporaryDirectory() as folder:
            calls = candidates(count, folder)
        for call in calls.values():
            np.testing.assert_allclose(call(), calls["NumPy"](), rtol=1e-3, atol=1e-3)
        rounds = [
            [timeit.timeit(call, timer=time.process_time, number=100) for call in calls.values()] for _ in range(9)
        ]
        medians = (round(1e4 * statistics.median(times)) for times in zip(*rounds, strict=True))
        print(f"{count} rows:", dict(zip(calls, medians, strict=True)), flush=True)


if __name__ == "__main__":
    main()
