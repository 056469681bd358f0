"""What is learned in the same number of steps: gala-mpi's presets beside stable-baselines3's A2C and PPO.

    pip install -c constraints.txt -e '.[box2d,minatar,mujoco,peers]'
    python benchmarks/learning/quality.py                                # all tasks, five seeds: a day on two cores
    python benchmarks/learning/quality.py --tasks pendulum acrobot --seeds 1 2
    python benchmarks/learning/quality.py --table                        # what is there, for docs/results

stable-baselines3 has the settings of its zoo, which benchmarks/learning/zoo.py holds.

A run is one row of the file `--out`, with the mean return of its last 100 games. A row that is there is not run again.
So a benchmark that was ended goes on where it was. After a change to a preset, remove its rows first.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import h5py
import numpy as np
from harness.host import launcher, machine
from zoo import EXAMPLES, TASKS, make_model

RESULTS = Path(__file__).resolve().parents[1] / "results" / "quality.json"
GAMES = 100
OURS, PEER = "gala-mpi", "stable-baselines3"
# Of a run: the most that is known to be needed, on a machine that does other work.
TIMEOUT_S = 6 * 3600


@dataclass(frozen=True)
class Run:
    """One run, as the first columns of its row."""

    task: str
    software: str
    algorithm: str
    seed: int
    steps: int


def runs(args: argparse.Namespace) -> list[Run]:
    """All runs that are asked for, seed by seed: so what is there after a while is of all tasks."""
    found = []
    for seed in args.seeds:
        for name in args.tasks:
            for software, algorithms in ((OURS, TASKS[name].ours), (PEER, TASKS[name].zoo)):
                steps = args.steps or TASKS[name].steps
                found += [Run(name, software, one, seed, steps) for one in algorithms if one in args.algorithms]
    return [run for run in found if run.software in args.software]


def ours(run: Run) -> float:
    """The mean return of the last games of a run of gala-mpi, of all ranks together."""
    task = TASKS[run.task]
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) / "run"
        command = [launcher(), "-n", str(task.ranks), sys.executable, "-m", "gala_mpi", "train", "--env", task.env]
        command += [*shlex.split(task.ours[run.algorithm]), "--total-steps", str(run.steps), "--seed", str(run.seed)]
        command += ["--device", "cpu", "--out", str(folder)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)
        tables = []
        for path in folder.glob("rank-*.h5"):
            with h5py.File(path, swmr=True) as file:
                tables.append(file["episodes"][:])
    games = np.sort(np.concatenate(tables), order="time_s")
    return float(games["episode_return"][-GAMES:].mean())


def theirs(run: Run) -> float:
    """The same of stable-baselines3, in a process of its own."""
    command = [sys.executable, __file__, "--peer", json.dumps(vars(run))]
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S)
    return float(done.stdout.splitlines()[-1])


def run_peer(run: Run) -> float:
    """Train with stable-baselines3; the mean return of the last games."""
    task = TASKS[run.task]
    model = make_model(task.env, run.algorithm, task.zoo[run.algorithm], run.seed)
    model.learn(run.steps, log_interval=10**9)
    assert model.ep_info_buffer is not None
    return statistics.fmean(game["r"] for game in model.ep_info_buffer)


def complete(wanted: list[Run], out: Path, at_once: int) -> None:
    """Make the runs that have no row yet. One that fails is told, and has none."""
    rows = json.loads(out.read_text()) if out.exists() else []
    known = {Run(**{name: row[name] for name in Run.__annotations__}) for row in rows}
    missing = [run for run in wanted if run not in known]
    with ThreadPoolExecutor(at_once) as pool:
        started = {pool.submit(ours if run.software == OURS else theirs, run): run for run in missing}
        for future in as_completed(started):
            run = started[future]
            try:
                found = future.result()
            except subprocess.SubprocessError as error:
                print(f"{run}: {error}", file=sys.stderr, flush=True)
                continue
            rows.append(vars(run) | {"mean_return": found, "machine": machine()})
            print(f"{run.task}, {run.software} {run.algorithm}, seed {run.seed}: {found:.1f}", flush=True)
            scratch = out.with_suffix(".tmp")
            scratch.write_text("[\n" + ",\n".join(map(json.dumps, rows)) + "\n]\n")
            scratch.replace(out)


def interval(returns: list[float]) -> str:
    """The mean over seeds, and the interval in which it lies with a confidence of 95 %, by Student's t."""
    from scipy.stats import t

    mean = statistics.fmean(returns)
    if len(returns) < 2:
        return f"{mean:,.1f}"
    half = float(t.ppf(0.975, len(returns) - 1)) * statistics.stdev(returns) / math.sqrt(len(returns))
    return f"{mean:,.1f} ± {half:,.1f}"


def table(out: Path) -> None:
    """Print the rows as a table in Markdown."""
    found: dict[tuple[str, int, str, str], list[float]] = {}
    for row in json.loads(out.read_text()):
        key = row["task"], row["steps"], row["software"], row["algorithm"]
        found.setdefault(key, []).append(row["mean_return"])
    print("| task | steps | software | algorithm | seeds | mean return |\n| --- | --- | --- | --- | --- | --- |")
    for (task, steps, software, algorithm), returns in sorted(found.items()):
        cells = task, f"{steps:,}", software, algorithm.upper(), str(len(returns)), interval(returns)
        print(f"| {' | '.join(cells)} |")


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5])
    parser.add_argument("--software", nargs="+", choices=(OURS, PEER), default=[OURS, PEER])
    parser.add_argument("--algorithms", nargs="+", choices=("a2c", "ppo"), default=["a2c", "ppo"])
    parser.add_argument("--steps", type=int, help="of each run, in place of the task's own")
    parser.add_argument("--at-once", type=int, default=len(os.sched_getaffinity(0)), help="runs; one a core by default")
    parser.add_argument("--out", type=Path, default=RESULTS, help="JSON file of all runs")
    parser.add_argument("--table", action="store_true", help="run nothing, and print the table")
    parser.add_argument("--peer", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.peer:
        print(run_peer(Run(**json.loads(args.peer))))
    elif args.table:
        table(args.out)
    else:
        os.environ["OMP_NUM_THREADS"] = "1"
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(EXAMPLES), os.environ.get("PYTHONPATH"))))
        complete(runs(args), args.out, args.at_once)


if __name__ == "__main__":
    main()
