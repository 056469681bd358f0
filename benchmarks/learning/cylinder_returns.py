"""The model-based learner on OpenFOAM's cylinder, judged on the snapshots that training does not start from.

    python benchmarks/learning/cylinder_returns.py --ranks 2 --steps 500

It needs OpenFOAM, as examples/cylinder does. Each run prints a line of JSON, with the P controller's return on the
same episodes.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.host import launcher, machine
from harness.launch import ROOT, for_any_launcher

from gala_mpi.storage.comparisons import COMPARISONS_FILE

SEEDS = (1, 2, 3)
EPISODES = 4
WITHIN_S = 1800


def call(folder: Path, *words: object) -> None:
    """Run a program in the example's copy. Raises SubprocessError."""
    command = [str(word) for word in words]
    subprocess.run(command, cwd=folder, env=for_any_launcher(), stdout=sys.stderr, timeout=WITHIN_S, check=True)


def main() -> None:
    """Make all runs, one after the other."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--steps", type=int, default=500)
    args = parser.parse_args()
    program = sys.executable, "-m", "gala_mpi"
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(shutil.copytree(ROOT / "examples" / "cylinder", Path(scratch, "cylinder")))
        call(folder, "./Allrun")
        for seed in SEEDS:
            run = folder / f"run-{seed}"
            training = "--algorithm", "model-based", "--total-steps", args.steps, "--seed", seed, "--out", run
            call(folder, launcher(), "-n", args.ranks, *program, "train", "--env", "task.toml", *training)
            judging = "--greedy", "--episodes", EPISODES, "--baseline", "controllers:proportional"
            call(folder, *program, "eval", run, "--env", "task.toml", *judging)
            (compared,) = json.loads((run / COMPARISONS_FILE).read_text("utf-8"))["comparisons"]
            returns = {name: round(compared[name], 2) for name in ("policy_return", "baseline_return")}
            print(json.dumps({**vars(args), "seed": seed, **returns, "machine": machine()}), flush=True)


if __name__ == "__main__":
    main()
