"""The time of one optimiser step of interleaved PPO with its mix, in two versions of gala-mpi that take turns.

    python benchmarks/speed/optimiser_step.py BEFORE/.venv .venv --out optimiser-step.json

Two ranks of one node train a 64 x 64 policy on Pendulum, each with its version's default. A minibatch has 8 rows, and
two follow each simulator step. Times are the run's own profile, so they include all bookkeeping.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import h5py
import numpy as np
from harness.host import machine
from versions import execute

EPOCHS, MINIBATCHES = 16, 8
OPTIONS = f"--env Pendulum-v1 --simulators 1 --rollout-steps 64 --epochs {EPOCHS} --minibatches {MINIBATCHES}"
PARTS = {"gradient": "backward_s", "clip and Adam": "optimiser_s", "mix": "exchange_s"}


def measure(environment: Path) -> dict[str, float]:
    """Microseconds per optimiser step, in the median update of rank 0."""
    programs = environment.absolute() / "bin"
    with tempfile.TemporaryDirectory() as scratch:
        options = [*OPTIONS.split(), "--total-steps", 6400, "--record-every", 1, "--out", "run"]
        execute([programs / "mpirun", "-n", 2, programs / "gala-mpi", *options], 0, Path(scratch))
        with h5py.File(Path(scratch, "run", "rank-00000.h5"), "r", locking=False) as file:
            seconds = {name: np.diff(file["profile"][column]) for name, column in PARTS.items()}
    seconds["all"] = np.sum(list(seconds.values()), axis=0)
    return {name: round(1e6 * float(np.median(each)) / EPOCHS / MINIBATCHES, 1) for name, each in seconds.items()}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path)
    parser.add_argument("later", type=Path)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--out", type=Path, help="JSON file")
    args = parser.parse_args()
    pairs = []
    for _ in range(args.pairs):
        pairs.append(pair := {"before": measure(args.before), "later": measure(args.later)})
        print(f"{pair['later']['all'] / pair['before']['all']:.2f}", pair, flush=True)
    if args.out is not None:
        args.out.write_text(json.dumps({"machine": machine(), "pairs": pairs}, indent=1) + "\n")


if __name__ == "__main__":
    main()
