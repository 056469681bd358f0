"""The cylinder from coarse meshes to a fine one. All policies play the same four episodes on 5,284 cells.

    python benchmarks/learning/meshes.py

Each recipe trains the model-based learner on one rank, in stages that go on from each other by --init-from. Runs that
--out already has are skipped, so the same command resumes. It needs OpenFOAM.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.host import machine
from harness.launch import ROOT
from real_plants.catalogue import BUILD_WITHIN_S, PLANTS, Tutorial
from real_plants.players import greedy
from real_plants.records import CONTROLLER, FIXED
from suite.raw_files import append, read_as
from suite.tasks import baseline, evaluate

import gala_mpi

CYLINDER = PLANTS["cylinder"]
assert isinstance(CYLINDER.task, Tutorial)
COARSE = CYLINDER.task
FINE = replace(COARSE, file="fine.toml")
# The task file of each mesh.
FILES = {"coarse": "task.toml", "medium": "medium.toml", "fine": "fine.toml"}
# So the clock plays no part.
SETTINGS: dict[str, Any] = {"algorithm": "model-based", "replay_ratio": 4, "verbose": False}
# Each stage is a mesh and a number of actions.
RECIPES = (
    "coarse:1000",
    "medium:1000",
    "coarse:1000 fine:240",
    "medium:1000 fine:240",
    "fine:240",
)


@dataclass(frozen=True)
class Run:
    """A recipe, or one of the fixed players. It equals its own result."""

    recipe: str
    seed: int = 0
    mean_return: float = field(default=0.0, compare=False)
    machine: str = field(default="", compare=False)


def build(built: Path) -> None:
    """Develop the flow on all meshes, unless that has been done."""
    COARSE.build(built)
    folder = COARSE.folder(built)
    for mesh in ("medium", "fine"):
        if not (folder / mesh / "5").exists():
            subprocess.run(["./Allrefine", mesh], cwd=folder, check=True, timeout=BUILD_WITHIN_S)


def trained(stages: list[str], seed: int, folder: Path, scratch: Path) -> Path:
    """Return the run of the last stage. Recipes that begin alike share their runs."""
    out = scratch / "-".join([*stages, str(seed)]).replace(":", "")
    if not out.exists():
        mesh, actions = stages[-1].split(":")
        given = SETTINGS | {"total_steps": int(actions), "seed": seed, "out": out}
        if earlier := stages[:-1]:
            given["init_from"] = trained(earlier, seed, folder, scratch)
        gala_mpi.train(str(folder / FILES[mesh]), **given)
    return out


def mean_return(run: Run, built: Path, scratch: Path) -> float:
    """Make a run, and judge it on the fine mesh."""
    if run.recipe == CONTROLLER:
        control = CYLINDER.make_controller()
        return evaluate(FINE, built, lambda seen: [control(row) for row in seen])
    if run.recipe in FIXED:
        return baseline(FINE, built)
    out = trained(run.recipe.split(), run.seed, FINE.folder(built), scratch)
    return evaluate(FINE, built, greedy(gala_mpi.load_policy(out)))


def main() -> None:
    """Make the runs that are missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipes", nargs="+", default=[*FIXED, *RECIPES], help="such as 'coarse:1000 fine:240'")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--built", type=Path, default=ROOT / "runs" / "built", help="keeps the developed flows")
    parser.add_argument("--out", type=Path, default=ROOT / "runs" / "meshes.jsonl")
    args = parser.parse_args()
    torch.set_num_threads(1)
    built = args.built.resolve()
    build(built)
    args.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="meshes-") as scratch:
        tempfile.tempdir = scratch
        for seed, recipe in product(args.seeds, args.recipes):
            run = Run(recipe) if recipe in FIXED else Run(recipe, seed)
            if run not in read_as(Run, args.out):
                found = round(mean_return(run, built, Path(scratch)), 3)
                append(args.out, replace(run, mean_return=found, machine=machine()))
                print(f"{recipe}, seed {run.seed}: {found}", flush=True)


if __name__ == "__main__":
    main()
