"""Returns on simulators that fail, have several agents or action masks, or are a real engine, against random play.

    python benchmarks/learning/real_simulators.py --tasks sound faulty spread sumo taxi

`spread` needs mpe2, and `sumo` what examples/intersection.py names. Each run appends a row to `--out`; rows that are
there are not run again. A return is the mean of 100 episodes (SUMO: 20) with sampled actions and without faults,
played by this script through the environment's own API.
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

FIRST_SEED = 10_000
SET_CHILD_SUBREAPER = 36
HOMING = {"env": "faults:Homing", "workers": 1, "total_steps": 20_000}
# Ranks and settings, with a gamma of 0.9 but for Taxi.
TASKS: dict[str, tuple[int, dict[str, Any]]] = {
    "sound": (8, HOMING),
    "faulty": (8, HOMING | {"wrapper": ["faults:Faulty"], "max_env_restarts": 20}),
    "sound-long": (8, HOMING | {"total_steps": 80_000}),
    "faulty-long": (8, HOMING | {"total_steps": 80_000, "wrapper": ["faults:Faulty"], "max_env_restarts": 50}),
    "spread": (
        2,
        {"env": "mpe2.simple_spread_v4:parallel_env", "total_steps": 200_000, "learning_rate_decay": "cooldown"},
    ),
    "sumo": (4, {"env": "intersection:make", "simulators": 1, "total_steps": 4_800}),
    "taxi": (2, {"env": "faults:StrictTaxi", "action_masks": True, "total_steps": 50_000}),
}
# All seeds of a task share one launch: the start of the ranks takes as long as a run.
RANK = "import json, sys, gala_mpi\nfor settings in json.loads(sys.argv[1]): gala_mpi.train(**settings)"


def episode_return(env: Any, act: Callable[..., Any], seed: int) -> float:
    """That of one episode; of several agents their mean."""
    (seen, info), total, over = env.reset(seed=seed), 0.0, False
    while not over:
        if isinstance(env, gymnasium.Env):
            seen, reward, terminated, truncated, info = env.step(act(seen, info.get("action_mask")))
            total, over = total + float(reward), terminated or truncated
        else:
            seen, rewards, *_ = env.step({agent: act(seen[agent]) for agent in env.agents})
            total, over = total + sum(rewards.values()) / len(rewards), not env.agents
    return total


def play(task: str, run: Path | None) -> dict[str, float]:
    """Mean return and its standard error, of a run's policy or of random play."""
    env, episodes = pkgutil.resolve_name(TASKS[task][1]["env"])(), 20 if task == "sumo" else 100
    actions = env.action_space(env.possible_agents[0]) if task == "spread" else env.action_space
    actions.seed(0)
    predict = partial(gala_mpi.load_policy(run, seed=0).predict, deterministic=False) if run else None

    def act(seen: Any, mask: Any = None) -> Any:
        return np.asarray(predict(seen, action_masks=mask)[0])[()] if predict else actions.sample(mask)

    returns = [episode_return(env, act, FIRST_SEED + number) for number in range(episodes)]
    env.close()
    return {"return": round(float(np.mean(returns)), 2), "error": round(float(np.std(returns)) / episodes**0.5, 2)}


def train(task: str, runs: dict[int, Path]) -> dict[str, Any]:
    """Train with each seed; the settings, and the number of processes that have outlived the launcher."""
    ranks, settings = TASKS[task][0], TASKS[task][1] | ({} if task == "taxi" else {"gamma": 0.9})
    each = json.dumps([settings | {"seed": seed, "out": str(run)} for seed, run in runs.items()])
    command = [launcher(), "-n", str(ranks), sys.executable, "-m", "mpi4py", "-c", RANK, each]
    variables = os.environ | MPICH_SLEEPS | {"PYTHONPATH": f"{Path(__file__).parent}:{ROOT / 'examples'}"}
    subprocess.run(command, env=variables, check=True, timeout=3600)
    # One that has ended has no command line.
    left = sum(bool(Path(f"/proc/{pid}/cmdline").read_bytes()) for pid in descendants(os.getpid()))
    return {"ranks": ranks, "settings": settings, "processes_left": left, "machine": machine()}


def counts(run: Path) -> dict[str, int]:
    """The episodes and restarts that a run has recorded."""
    episodes = restarts = 0
    for path in run.glob("rank-*.h5"):
        with h5py.File(path) as file:
            episodes += len(file["episodes"])
            restarts += int((file["events"]["kind"] == b"env_restart").sum())
    return {"episodes": episodes, "restarts": restarts}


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
    for task in args.tasks:
        known = [row["seed"] for row in done if row["task"] == task]
        rows: list[dict[str, Any]] = [] if "random" in known else [{"seed": "random", **play(task, None)}]
        with tempfile.TemporaryDirectory() as scratch:
            if runs := {seed: Path(scratch, str(seed)) for seed in args.seeds if seed not in known}:
                launch = train(task, runs)
                rows += [{"seed": seed, **play(task, run), **counts(run), **launch} for seed, run in runs.items()]
        with args.out.open("a") as file:
            for row in rows:
                print(line := json.dumps({"task": task} | row), flush=True)
                file.write(f"{line}\n")


if __name__ == "__main__":
    main()
