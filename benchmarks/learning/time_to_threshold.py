"""Steps and seconds until the mean return of the last episodes reaches a threshold, under mpirun.

    python benchmarks/learning/time_to_threshold.py --ranks 32 --tasks lunarlander minatar --out again.jsonl
    python benchmarks/learning/time_to_threshold.py --ranks 32 --tasks slow straggler --method allreduce

Each run appends a row to `--out`; rows that are there are not run again. A run ends at the threshold or with its
budget. Seconds leave out the start-up. threshold_report.py makes the tables.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np

HERE = Path(__file__).resolve().parent
RESULTS = HERE.parent / "results" / "time-to-threshold.jsonl"
LONGEST_RUN_S = 6 * 3600
# MPICH's ranks sleep while they wait: there may be more of them than cores.
SLEEPING = {"MPIR_CVAR_CH4_PROGRESS_THROTTLE": "1", "MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT": "64"}
Row = dict[str, Any]


class Task(NamedTuple):
    """Options of `gala-mpi train`, and the mean return to reach over so many episodes."""

    options: str
    threshold: float
    episodes: int = 100

    @property
    def arguments(self) -> list[str]:
        """The options, with metrics that are recorded often enough for the length of the run."""
        every = "20" if "ALE/" in self.options else "1"
        return [*self.options.split(), "--record-every", every, "--flush-every-s", every]


TASKS = {
    "lunarlander": Task("--preset lunarlander", 200),
    "halfcheetah": Task("--preset halfcheetah", 1500, 32),
    "minatar": Task("--preset minatar", 8),
    "slow": Task("--preset pendulum --wrapper slow_pendulum:Slow", -250),
    "straggler": Task("--preset pendulum --wrapper slow_pendulum:with_straggler", -250),
    "pong": Task("--env ALE/Pong-v5 --total-steps 4000000", 18),
    "breakout": Task("--env ALE/Breakout-v5 --total-steps 4000000", 30),
}


def read_rows(path: Path) -> list[Row]:
    """The runs so far."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def outcome(folder: Path, task: Task, cpu_s: float = 0.0) -> Row:
    """Where the run first reached the threshold, else where it stands. Raises ValueError with too few episodes."""
    episodes, updates = [], []
    for path in folder.glob("rank-*.h5"):
        with h5py.File(path, swmr=True, locking=False) as file:
            episodes.append(file["episodes"][:])
            updates.append(file["updates"][:])
    ended = np.concatenate(episodes)
    if not cpu_s:
        # While the run goes on, only what every rank has written counts.
        ended = ended[ended["time_s"] <= min(rows["time_s"].max() for rows in updates)]
    ended = ended[np.argsort(ended["time_s"], kind="stable")]
    means = np.lib.stride_tricks.sliding_window_view(ended["episode_return"], task.episodes).mean(1)
    reached = bool((means >= task.threshold).any())
    at = int(np.argmax(means >= task.threshold)) if reached else len(means) - 1
    seconds = float(ended["time_s"][at + task.episodes - 1])
    steps = sum(float(np.interp(seconds, rows["time_s"], rows["agent_steps"])) for rows in updates)
    share = steps / sum(int(rows["agent_steps"][-1]) for rows in updates)
    figures = {"mean_return": float(means[at]), "seconds": seconds, "rank_cpu_s": cpu_s * share}
    figures["largest_drop"] = float((np.maximum.accumulate(means) - means).max())
    return {"reached": reached, "steps": round(steps)} | {name: round(value, 1) for name, value in figures.items()}


def follow(job: subprocess.Popen[bytes], folder: Path, task: Task) -> Row:
    """Wait for the end of one of the job's runs, and ask for it at the threshold."""
    deadline_s, cpu = time.monotonic() + LONGEST_RUN_S, folder.with_suffix(".cpu")
    while not cpu.exists():
        if job.poll() or time.monotonic() > deadline_s:
            sys.exit(f"{folder.name} failed or timed out; see its messages above")
        began_s = time.process_time()
        with contextlib.suppress(OSError, ValueError):
            if outcome(folder, task)["reached"]:
                folder.with_suffix(".stop").touch()
        time.sleep(0.5 + 30 * (time.process_time() - began_s))
    return outcome(folder, task, float(cpu.read_text()))


def train(args: argparse.Namespace, runs: list[Row]) -> Iterator[Row]:
    """The outcome of each run, all in one launch."""
    with tempfile.TemporaryDirectory() as scratch:
        parent = Path(args.keep or scratch).absolute()
        folders = [parent / "-".join(map(str, run.values())).replace(".", "_") for run in runs]
        common = ["--device", "cpu"]
        common += ["--exchange", "allreduce"] * (args.method == "allreduce")
        lines = [
            [*TASKS[run["task"]].arguments, *common, "--seed", str(run["seed"]), "--out", str(folder)]
            for run, folder in zip(runs, folders, strict=True)
        ]
        launcher = shutil.which("mpirun", path=args.python.parent) or "mpirun"
        command = [launcher, "-n", str(args.ranks), str(args.python), "-m", "mpi4py", str(HERE / "threshold_rank.py")]
        variables = os.environ | SLEEPING | {"PYTHONPATH": str(HERE), "OPENBLAS_NUM_THREADS": "1"}
        with subprocess.Popen([*command, json.dumps(lines)], cwd=scratch, env=variables, stdout=sys.stderr) as job:
            try:
                for run, folder in zip(runs, folders, strict=True):
                    yield follow(job, folder, TASKS[run["task"]])
                job.wait(600)
            finally:
                job.terminate()


def main() -> None:
    """Make the runs that are missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, required=True)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--seeds", nargs="+", type=int, default=[11, 12, 13])
    parser.add_argument("--method", choices=("gossip", "allreduce"), default="gossip")
    parser.add_argument("--python", type=lambda text: Path(text).absolute(), default=sys.executable)
    parser.add_argument("--out", type=Path, default=RESULTS)
    parser.add_argument("--keep", type=Path, help="a new folder in which the runs are kept")
    args = parser.parse_args()
    shared, done = {"method": args.method, "ranks": args.ranks}, read_rows(args.out)
    runs = [{"task": task, **shared, "seed": seed} for seed in args.seeds for task in args.tasks]
    runs = [run for run in runs if not any(run.items() <= row.items() for row in done)]
    for run, found in zip(runs, train(args, runs), strict=True):
        print(line := json.dumps(run | found), flush=True)
        with args.out.open("a") as file:
            file.write(f"{line}\n")


if __name__ == "__main__":
    main()
