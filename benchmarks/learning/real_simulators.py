"""Returns on simulators that fail, have several agents, or are a real engine, against random play.

    python benchmarks/learning/real_simulators.py --tasks sound faulty spread sumo

`spread` needs mpe2, and `sumo` what examples/intersection.py names. Each run appends a row to `--out`; rows that are
there are not run again. A return is the mean of 100 episodes with sampled actions and without faults, played by this
script through the environment's own API.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import pkgutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
import h5py
import numpy as np

import gala_mpi

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "examples"))
from harness.host import launcher, machine
from harness.launch import MPICH_SLEEPS, ROOT, descendants

EPISODES, FIRST_SEED = 100, 10_000
SET_CHILD_SUBREAPER = 36
PENDULUM = "--preset pendulum --max-episode-steps 50 --workers 1 --total-steps 100000"
SPREAD, SUMO = "mpe2.simple_spread_v4:parallel_env", "intersection:make"
# Ranks and options.
TASKS = {
    "sound": (8, PENDULUM),
    "faulty": (8, f"{PENDULUM} --wrapper faults:Faulty --max-env-restarts 20"),
    "spread": (2, f"--env {SPREAD} --simulators 4 --rollout-steps 100 --gamma 0.9 --total-steps 300000"),
    "sumo": (4, f"--env {SUMO} --simulators 1 --gamma 0.9 --total-steps 16000"),
}


def episode_return(env: Any, act: Callable[[Any], Any], seed: int) -> float:
    """That of one episode; of several agents their mean."""
    (seen, _), total, over = env.reset(seed=seed), 0.0, False
    while not over:
        if isinstance(env, gymnasium.Env):
            seen, reward, terminated, truncated, _ = env.step(act(seen))
            total, over = total + float(reward), terminated or truncated
        else:
            seen, rewards, *_ = env.step({agent: act(seen[agent]) for agent in env.agents})
            total, over = total + sum(rewards.values()) / len(rewards), not env.agents
    return total


def play(task: str, run: Path | None) -> dict[str, float]:
    """Mean return and its standard error, of a run's policy or of random play."""
    name = {"spread": SPREAD, "sumo": SUMO}.get(task)
    env: Any = pkgutil.resolve_name(name)() if name else gymnasium.make("Pendulum-v1", max_episode_steps=50)
    actions = env.action_space(env.possible_agents[0]) if task == "spread" else env.action_space
    actions.seed(0)
    predict = partial(gala_mpi.load_policy(run, seed=0).predict, deterministic=False) if run else None
    returns = [
        episode_return(env, lambda seen: predict(seen)[0][()] if predict else actions.sample(), FIRST_SEED + number)
        for number in range(EPISODES)
    ]
    env.close()
    return {"return": round(float(np.mean(returns)), 1), "error": round(float(np.std(returns)) / EPISODES**0.5, 1)}


def train(task: str, seed: int, run: Path) -> dict[str, Any]:
    """Train; the command, and counts of episodes, restarts and processes that have outlived the launcher."""
    ranks, options = TASKS[task]
    command = [launcher(), "-n", str(ranks), sys.executable, "-m", "gala_mpi", "train", *options.split()]
    variables = os.environ | MPICH_SLEEPS | {"PYTHONPATH": f"{Path(__file__).parent}:{ROOT / 'examples'}"}
    subprocess.run([*command, "--seed", str(seed), "--out", str(run)], env=variables, check=True, timeout=3600)
    # One that has ended has no command line.
    left = sum(bool(Path(f"/proc/{pid}/cmdline").read_bytes()) for pid in descendants(os.getpid()))
    episodes = restarts = 0
    for path in run.glob("rank-*.h5"):
        with h5py.File(path) as file:
            episodes += len(file["episodes"])
            restarts += int((file["events"]["kind"] == b"env_restart").sum())
    return {"ranks": ranks, "options": options, "episodes": episodes, "restarts": restarts, "processes_left": left}


def main() -> None:
    """Make the runs that are missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, required=True)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks" / "results" / "real-simulators.jsonl")
    args = parser.parse_args()
    # Orphans of a job become children of this process, so that they can be counted.
    ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1)
    done = [json.loads(line) for line in args.out.read_text().splitlines()] if args.out.exists() else []
    for row in ({"task": task, "seed": seed} for seed in ("random", *args.seeds) for task in args.tasks):
        if any(row.items() <= old.items() for old in done):
            continue
        with tempfile.TemporaryDirectory() as scratch:
            run = None if row["seed"] == "random" else Path(scratch) / "run"
            counts = train(row["task"], row["seed"], run) if run else {}
            print(line := json.dumps(row | play(row["task"], run) | counts | {"machine": machine()}), flush=True)
        with args.out.open("a") as file:
            file.write(f"{line}\n")


if __name__ == "__main__":
    main()
