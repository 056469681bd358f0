"""Runs that are made twice with one seed and once with another, and their comparison."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from conftest import Mpi
from several import train_all

from gala_mpi.runs.checkpoint import Checkpoint, CheckpointFolder, read

CARTPOLE = ("--preset", "cartpole", "--total-steps", "3_840")


def ends(run: Path, size: int) -> list[Checkpoint]:
    """The last checkpoint of each rank."""
    return [read(CheckpointFolder(run, rank).newest_first()[0], 10**8) for rank in range(size)]


def same(first: Checkpoint, second: Checkpoint) -> bool:
    return first.tensors.keys() == second.tensors.keys() and all(
        np.array_equal(values, second.tensors[name]) for name, values in first.tensors.items()
    )


def make_runs(mpi: Mpi, size: int, runs: Mapping[str, tuple[str, ...]], folder: Path, prelude: str = "") -> None:
    """Each run with one seed in two launches, `first` and `again`; in the second with another seed too.

    Each launch begins with the code `prelude`.
    """
    # Runs of several ranks must keep their first checkpoint.
    interval = ("--checkpoint-every-s", "1e6") if size > 1 else ()
    for launch, seeds in (("first", (5,)), ("again", (5, 6))):
        seeded = {
            f"{name} {seed}": (*CARTPOLE, *args, "--seed", str(seed), *interval)
            for name, args in runs.items()
            for seed in seeds
        }
        train_all(mpi, size, seeded, folder / launch, first=prelude)


def check_same(folder: Path, name: str, size: int) -> None:
    """Two runs with one seed are the same to the bit, and one with another is not."""
    places = (f"first/{name} 5", f"again/{name} 5", f"again/{name} 6")
    for first, again, other in zip(*(ends(folder / place, size) for place in places), strict=True):
        assert first.facts.update == again.facts.update > 0
        assert same(first, again) and not same(first, other)
