"""What --algorithm auto chooses on the suite at a thirtieth, a tenth and the whole of its budgets, and all scores.

    python benchmarks/learning/budgets.py

Each candidate trains on one rank with the two smaller budgets. With the whole one only PPO and auto's choice do, as the
others would take hours. PPO also trains with four times the budget. Runs that the folder already has are skipped.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.launch import ROOT
from suite.budget_tables import CHOICES, COMPARED, FACTORS, FIXED_RATIOS, LONG_FACTOR, LONG_RUNS, RUNS, SEEDS
from suite.jobs import build, make_runs, our_version
from suite.results import Run, read
from suite.tasks import DISCRETE, SOLVERS, TASKS

from gala_mpi.train.auto.choice import OpenChoice
from gala_mpi.train.auto.rule import CANDIDATES, PPO
from gala_mpi.train.settings.keywords import Keywords


def choices() -> dict[str, list[str]]:
    """Return auto's algorithm for each task at each of FACTORS."""
    found: dict[str, list[str]] = {name: [] for name in TASKS}
    with tempfile.TemporaryDirectory(prefix="budgets-") as scratch:
        for solver in SOLVERS:
            build(solver, Path(scratch))
        for (name, task), factor in product(TASKS.items(), FACTORS):
            given = task.keywords(Path(scratch)) | {"total_steps": round(factor * task.steps)}
            resolution = OpenChoice(Keywords(()).read(given), 1, dry=False).decide()
            found[name].append(resolution.settings.values["algorithm"])
    return found


def planned(chosen: dict[str, list[str]]) -> list[Run]:
    """Return all runs."""
    runs = []
    for (place, factor), algorithm, task, seed in product(enumerate(FACTORS), CANDIDATES, TASKS, SEEDS):
        is_affordable = factor < 1 and task not in DISCRETE
        if algorithm in (PPO, chosen[task][place]) or is_affordable:
            settings = {"algorithm": algorithm, **FIXED_RATIOS[algorithm]}
            runs.append(Run(algorithm, 1, "gossip", factor, task, seed, settings, our_version(algorithm)))
    for (label, given), task, seed in product(LONG_RUNS.items(), TASKS, SEEDS):
        if not given or task in COMPARED:
            runs.append(Run(label, 1, "gossip", LONG_FACTOR, task, seed, {"algorithm": PPO, **given}, our_version()))
    return runs


def main() -> int:
    """Ask auto, and make the runs that are missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=ROOT / "runs", help="the folder of the raw files")
    folder = parser.parse_args().results
    try:
        chosen = choices()
        folder.mkdir(parents=True, exist_ok=True)
        (folder / CHOICES).write_text(json.dumps(chosen) + "\n")
        done, wanted = read(folder / RUNS), planned(chosen)
        if any(run not in wanted for run in done):
            raise ValueError(f"{folder / RUNS} has runs of another version or plan; delete it, or change --results")
        return make_runs([run for run in wanted if run not in done], folder / RUNS)
    except (ValueError, OSError) as error:
        print(error, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
