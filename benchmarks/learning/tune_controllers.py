"""Tune the conventional controllers of the suite's processes for their nominal return, and print their gains.

    python benchmarks/learning/tune_controllers.py exchanger column drive

The search is Nelder and Mead's, from the present gains, on other episodes than those of the evaluation.
"""

from __future__ import annotations

import argparse
import inspect
import pkgutil
import sys
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from scipy.optimize import minimize

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from suite.judges import separately
from suite.plants import Array
from suite.tasks import PROCESSES, evaluate

EPISODES = 8
TRIALS = 150
# In the logarithms of the gains.
FIRST_STEP = 0.5


def tune(name: str, built: Path) -> Array:
    """Return the best gains that the search finds for a process's controller."""
    task = replace(PROCESSES[name], first_seed=0, episodes=EPISODES)
    task.build(built)
    controller = pkgutil.resolve_name(task.controller)

    def cost(logarithms: Array) -> float:
        return -evaluate(task, built, separately(partial(controller, np.exp(logarithms).tolist()), EPISODES))

    first = np.log(inspect.signature(controller).parameters["gains"].default)
    simplex = np.vstack([first, first + FIRST_STEP * np.eye(len(first))])
    best = minimize(cost, first, method="Nelder-Mead", options={"maxfev": TRIALS, "initial_simplex": simplex})
    return np.asarray(np.exp(best.x))


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("processes", nargs="+", choices=sorted(PROCESSES.keys() - {"zone"}))
    with tempfile.TemporaryDirectory() as built:
        for name in parser.parse_args().processes:
            print(f"{name}: {', '.join(f'{gain:.3g}' for gain in tune(name, Path(built)))}", flush=True)


if __name__ == "__main__":
    main()
