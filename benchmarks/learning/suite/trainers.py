"""The program of each rank: `python -m suite.trainers FOLDER RESULTS` makes the runs in FOLDER's plan.

All runs share one launch, since the start of the ranks takes as long as a run. Processor time covers set-up and
training on all ranks, with their solvers. It leaves out the import of torch and the evaluation.
"""

from __future__ import annotations

import math
import os
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from harness.host import machine

import gala_mpi
from suite.ablation import CONSTANTS, overridden
from suite.peers import DROQ, make_peer
from suite.plants import Array
from suite.probes import slow_mixes
from suite.raw_files import append
from suite.results import PEER_LABELS, Run, read
from suite.tasks import TASKS_AND_PROBES, Task, evaluate

EVALUATION_WITHIN_S = 3600


def processor_s() -> float:
    """Of this process, and of its children that have ended."""
    return sum(os.times()[:4])


def meet() -> None:
    """Wait for all ranks, which would spin in a blocking call while rank 0 evaluates. Collective."""
    from mpi4py.MPI import COMM_WORLD

    arrived, deadline_s = COMM_WORLD.Ibarrier(), time.monotonic() + EVALUATION_WITHIN_S
    while not arrived.Test():
        if time.monotonic() > deadline_s:
            raise TimeoutError("rank 0 has not finished its evaluation")
        time.sleep(0.05)


def pretrained(task: Task, run: Run, folder: Path) -> Path:
    """The folder of a run on `task` with the defaults, which later runs of the same seed share. Collective."""
    algorithm = run.settings.get("algorithm", "ppo")
    out = folder / f"{algorithm}-{run.task}-{run.ranks}-{run.budget_factor}-{run.seed}"
    exists = out.exists()
    meet()
    if not exists:
        given = {"algorithm": algorithm, "total_steps": round(task.steps * run.budget_factor), "seed": run.seed}
        if "replay_ratio" in run.settings:
            given["replay_ratio"] = run.settings["replay_ratio"]
        gala_mpi.train(out=out, verbose=False, **task.keywords(folder), **given)
    return out


def recorded(task: Task, run: Run, folder: Path) -> Path:
    """The folder of a run that has stored the task's `prior_steps`, at a rate too low to learn. Collective."""
    out = folder / f"prior-{run.task}-{run.ranks}-{run.seed}"
    exists = out.exists()
    meet()
    if not exists:
        given: dict[str, Any] = {"total_steps": task.prior_steps, "seed": run.seed, "learning_rate": 1e-9, "epochs": 1}
        gala_mpi.train(out=out, verbose=False, record_transitions=True, **task.keywords(folder), **given)
    return out


def player(out: Path) -> Callable[[Array], Array]:
    """A run's greedy policy. It carries its state along."""
    policy = gala_mpi.load_policy(out)
    state = None

    def act(observations: Array) -> Array:
        nonlocal state
        actions, state = policy.predict(observations, state)
        return np.asarray(actions)

    return act


def train_ours(run: Run, folder: Path) -> Run | None:
    """The result, on rank 0. Collective."""
    from mpi4py.MPI import COMM_WORLD

    meet()
    task = TASKS_AND_PROBES[run.task]
    out = folder / "run"
    began_s = processor_s()
    given = task.keywords(folder) | {"total_steps": run.budget, "seed": run.seed, "exchange": run.exchange}
    settings = dict(run.settings)
    constants = settings.pop(CONSTANTS, {})
    if task.init_from:
        given["init_from"] = pretrained(TASKS_AND_PROBES[task.init_from], run, folder)
    if task.prior_steps:
        given["replay_from"] = [str(recorded(task, run, folder))]
    try:
        with overridden(constants), slow_mixes(task.mix_delay_s):
            result = gala_mpi.train(out=out, verbose=False, **given, **settings)
    except gala_mpi.TrainingError as error:
        # Only divergence is a result of the settings. After another fault the run is to be repeated.
        if error.result is None or error.result.lost or not error.result.diverged:
            raise
        result = error.result
    run = replace(run, steps=result.total_steps, processor_s=COMM_WORLD.allreduce(processor_s() - began_s))
    if COMM_WORLD.rank:
        return None
    if not result.diverged:
        run = replace(run, mean_return=evaluate(task, folder, player(out)))
    shutil.rmtree(out)
    return run


def train_peer(run: Run, folder: Path) -> Run:
    """The default PPO or SAC of stable-baselines3, or SBX's DroQ, on one environment behind `VecNormalize`. Local."""
    from stable_baselines3 import PPO, SAC
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    task, began_s = TASKS_AND_PROBES[run.task], processor_s()
    with closing(DummyVecEnv([lambda: task.make(folder)])) as plain:
        # It refuses to normalise a discrete observation.
        env = VecNormalize(plain, norm_obs=bool(plain.observation_space.shape))
        if run.label == DROQ:
            model = make_peer(DROQ, env, run.seed)
        else:
            kind = SAC if run.settings.get("algorithm") == "sac" else PPO
            model = kind("MlpPolicy", env, seed=run.seed, device="cpu")
        model.learn(run.budget)
    run = replace(run, steps=model.num_timesteps, processor_s=processor_s() - began_s)
    found = evaluate(task, folder, lambda seen: model.predict(env.normalize_obs(seen), deterministic=True)[0])
    return replace(run, mean_return=found)


def main(folder: Path, results: Path) -> None:
    """Append each result as soon as it is known."""
    torch.set_num_threads(1)
    for planned in read(folder / "plan.jsonl"):
        if run := (train_peer if planned.label.startswith(PEER_LABELS) else train_ours)(planned, folder):
            found = run.mean_return if math.isfinite(run.score) else None
            append(results, replace(run, mean_return=found, processor_s=round(run.processor_s, 2), machine=machine()))
            print(f"{run.column}: {run.task}, seed {run.seed}: {run.score:.2f}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        main(*map(Path, sys.argv[1:]))
    except gala_mpi.UsageError as refusal:
        print(refusal, file=sys.stderr)
        sys.exit(refusal.exit_code)
