"""Does it pay to hand a model-based policy on to PPO or SAC, which learns a correction for the rest of the budget?

    python benchmarks/learning/hand_over.py

The model-based learner has a thirtieth of the suite's budget. With it, PPO has the whole and SAC a tenth, on one rank.
Runs that --out already has are skipped.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.host import machine
from harness.launch import ROOT
from real_plants.players import greedy
from suite.budget_tables import FACTORS, FIXED_RATIOS, HAND_OVERS, SHARES
from suite.jobs import build, our_version
from suite.plants import Array
from suite.raw_files import append
from suite.results import Run, read
from suite.tasks import DISCRETE, SOLVERS, TASKS, evaluate

import gala_mpi

TASK_NAMES = ("gantry", "springs", "film", "pendulum", "reacher", "halfcheetah", "hopper")


def controller_of(run: Path) -> type:
    """Return a run's greedy policy as a base controller, of which each simulator has an instance."""
    policy = gala_mpi.load_policy(run)

    class Controller:
        state = None

        def __call__(self, observation: Array) -> Any:
            action, self.state = policy.predict(observation, self.state, episode_start=self.state is None)
            return action

    return Controller


def mean_return(run: Run, folder: Path) -> float:
    """Train both learners, one after the other, and judge the corrected policy."""
    task = TASKS[run.task]
    common = task.keywords(folder) | {"seed": run.seed, "verbose": False}
    first = folder / f"{run.task}-{run.seed}"
    first_steps = round(FACTORS[0] * task.steps)
    if not first.exists():
        gala_mpi.train(
            out=first, algorithm="model-based", total_steps=first_steps, **FIXED_RATIOS["model-based"], **common
        )
    controller = controller_of(first)
    second = Path(tempfile.mkdtemp(dir=folder))
    steps = run.budget - first_steps
    gala_mpi.train(out=second, base_controller=controller, total_steps=steps, **run.settings, **common)
    return evaluate(task, folder, greedy(gala_mpi.load_policy(second, base_controller=controller)))


def main() -> None:
    """Make the runs that are missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=sorted(TASKS.keys() - DISCRETE), default=TASK_NAMES)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--out", type=Path, default=ROOT / "runs" / HAND_OVERS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    args.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="hand-over-") as scratch:
        for name in SOLVERS.keys() & set(args.tasks):
            build(name, Path(scratch))
        for seed, task, (algorithm, share) in product(args.seeds, args.tasks, SHARES.items()):
            settings = {"algorithm": algorithm, **FIXED_RATIOS[algorithm]}
            run = Run(f"handed to {algorithm}", 1, "gossip", share, task, seed, settings, our_version(algorithm))
            if run not in read(args.out):
                run = replace(run, mean_return=mean_return(run, Path(scratch)), machine=machine())
                append(args.out, run)
                print(f"{run.label}: {task}, seed {seed}: {run.score:.2f}", flush=True)


if __name__ == "__main__":
    main()
