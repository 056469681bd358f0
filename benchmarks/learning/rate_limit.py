"""Greedy returns on the suite's heater, whose power may change by a twentieth of its range in a step.

    python benchmarks/learning/rate_limit.py

Each run prints a line of JSON, with the 30 default episodes of `gala-mpi eval`. The baselines have the same limit.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from itertools import product
from pathlib import Path

from suite.plants import Heater

import gala_mpi

LIMIT = 0.1
BUDGETS = {"ppo": 30_000, "sac": 4000, "model-based": 1200}


def main() -> None:
    """Train and evaluate on one rank."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--algorithms", nargs="+", choices=BUDGETS, default=list(BUDGETS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    for algorithm, seed in product(args.algorithms, args.seeds):
        run = {"algorithm": algorithm, "seed": seed, "total_steps": BUDGETS[algorithm], "max_action_change": LIMIT}
        with tempfile.TemporaryDirectory() as scratch:
            out = Path(scratch, "run")
            gala_mpi.train(env=Heater, out=out, verbose=False, **run)
            found = gala_mpi.evaluate(out, Heater, greedy=True, baseline=["zero", Heater.control])
        for one in (found, *found.baselines.values()):
            print(json.dumps(run | {"player": one.policy, "mean_return": one.mean_return, **vars(one.actuators[0])}))


if __name__ == "__main__":
    main()
