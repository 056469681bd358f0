"""What --disturb gains and costs on the water heater, by `gala-mpi eval --stress --greedy --episodes 20`.

    python benchmarks/learning/robustness.py heater/task.toml

The task's FMU must be built. Each run trains on one rank, and prints a line of JSON.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

SEEDS = (1, 2, 3)
# A fixed replay ratio makes the result independent of the machine's speed.
TRAINING = "--replay-ratio 1 --workers 0"
EVALUATION = "--greedy --episodes 20 --stress --json"
SAC = "--algorithm sac --total-steps 10k"
MODEL_BASED = "--algorithm model-based --total-steps 2k"
SETTINGS = (
    SAC,
    f"{SAC} --disturb --history 0",
    f"{SAC} --disturb --history 2",
    MODEL_BASED,
    f"{MODEL_BASED} --disturb",
)


def command(*words: object) -> str:
    """Run gala-mpi, and return what it prints."""
    call = [sys.executable, "-m", "gala_mpi", *map(str, words)]
    return subprocess.run(call, check=True, stdout=subprocess.PIPE, text=True, timeout=3600).stdout


def mean_returns(task: Path, settings: str, seed: int) -> dict[str, float]:
    """Train a policy, and give its mean return under each disturbance that can be played."""
    with tempfile.TemporaryDirectory() as scratch:
        run = Path(scratch, "run")
        command("train", "--env", task, "--out", run, "--seed", seed, *TRAINING.split(), *settings.split())
        test = json.loads(command("eval", run, "--env", task, *EVALUATION.split()))["stress"]
    return {one["label"]: round(one["returns"][0], 3) for one in test["conditions"] if one["returns"]}


def main() -> None:
    """Make all runs, one after the other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", type=Path)
    parser.add_argument("--settings", action="append", help="flags for training, in place of the usual ones")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    options = parser.parse_args()
    for settings in options.settings or SETTINGS:
        for seed in options.seeds:
            row = {"settings": settings, "seed": seed, "mean_returns": mean_returns(options.task, settings, seed)}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
