"""Steps and seconds until the greedy policy reaches a return, with simulators that sleep for log-normal times.

    mpirun -n 32 python benchmarks/learning/time_to_policy.py sac ppo --tasks pendulum --step-s 1 0.1
    mpirun -n 32 python benchmarks/learning/time_to_policy.py ppo --step-s 0.1 --settings '{"straggler": 2}'
    python benchmarks/learning/time_to_policy.py sb3-sac sbx-sac sbx-tqc sbx-droq sbx-crossq --step-s 1 0.1
    mpirun -n 8 python benchmarks/learning/time_to_policy.py model-based --tasks heater cstr --first-evaluation 100
    python benchmarks/learning/time_to_policy.py sbx-droq --tasks heater cstr --first-evaluation 100 --simulators 8

Each rank has one simulator. The policy of rank 0 plays the suite's episodes, each time the steps have grown by a tenth.
A peer has --simulators, and does not sleep: its time is its processor time without evaluations, plus the longest of so
many drawn durations for each step. `waiting_s` is that second part, which no faster processor would shorten.
MBPO steps one simulator, but waits as if its steps were divided among them.

Each run adds a line of JSON to --out, and is skipped if it has one. SBX, MBPO and cstr need
benchmarks/speed/peers/setup.sh.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.host import machine
from real_plants.catalogue import PLANTS
from real_plants.mbpo import Mbpo
from real_plants.players import greedy, snapshot
from real_plants.records import MBPO
from slow_pendulum import MEAN_S, SIGMA, Slow
from suite.peers import PEERS, make_peer
from suite.plants import Array
from suite.tasks import TASKS, Task, evaluate
from suite.trainers import meet

import gala_mpi

SIMULATORS, FIRST_EVALUATION, GROWTH = 32, 400, 1.1
MOST_MBPO_STEPS = 100_000
ALL_PEERS = (*PEERS, MBPO)


@dataclass(frozen=True)
class Goal:
    """The `score` to reach on a task. Unless that `is_scaled`, a peer plays it behind `VecNormalize`."""

    task: Task
    score: float
    is_scaled: bool


# No learner reaches the controllers of the two plants soon, so these ask for nine tenths of their gain.
GOALS = {
    "pendulum": Goal(TASKS["pendulum"], 1.0, is_scaled=True),
    "doublependulum": Goal(TASKS["doublependulum"], 1.0, is_scaled=True),
    "heater": Goal(TASKS["heater"], 0.9, is_scaled=False),
    "cstr": Goal(PLANTS["cstr"].task, 0.9, is_scaled=False),
}


@dataclass
class Judge:
    """Evaluates when that is due."""

    goal: Goal
    next_steps: float
    steps: int = 0
    mean_return: float = -np.inf

    def look(self, steps: int, act: Callable[[Array], Any]) -> None:
        self.steps, self.next_steps = steps, GROWTH * steps
        self.mean_return = evaluate(self.goal.task, Path(), act)

    @property
    def reached(self) -> bool:
        return self.goal.task.score(self.mean_return) >= self.goal.score

    @property
    def result(self) -> dict[str, Any]:
        return {"reached": self.reached, "steps": self.steps, "mean_return": round(self.mean_return, 3)}


class Watch(gala_mpi.Callback):
    """Rank 0 evaluates, while the clock and the other ranks go on."""

    def __init__(self, judge: Judge, most_s: float) -> None:
        self.judge, self.seconds, self.ratio = judge, 0.0, 0.0
        self.most_s = most_s

    def on_update(self, state: gala_mpi.TrainingState) -> None:
        if state.rank or self.judge.reached or state.total_steps < self.judge.next_steps:
            return
        self.seconds, self.ratio = state.time_s, state.losses.get("replay_ratio", 0.0)
        self.judge.look(state.total_steps, greedy(snapshot(state)))
        if self.judge.reached or self.seconds >= self.most_s:
            state.stop()


def ours(program: str, watch: Watch, seed: int, step_s: float, settings: dict[str, Any]) -> dict[str, Any]:
    """PPO has the task's budget in the suite, and the others their defaults. Collective."""
    from mpi4py.MPI import COMM_WORLD

    meet()
    settings = dict(settings)
    straggler = settings.pop("straggler", 1)
    step_s *= straggler if COMM_WORLD.rank == COMM_WORLD.size - 1 else 1
    task = watch.judge.goal.task
    budget = {"total_steps": task.steps} if program == "ppo" else {}
    with tempfile.TemporaryDirectory() as scratch:
        given = {
            "algorithm": program,
            "simulators": 1,
            "seed": seed,
            "out": COMM_WORLD.bcast(scratch),
            **budget,
            **settings,
        }
        gala_mpi.train(lambda: Slow(task.make(Path()), step_s / MEAN_S), callbacks=[watch], verbose=False, **given)
    return watch.judge.result | {"seconds": round(watch.seconds, 1), "replay_ratio": round(watch.ratio, 1)}


def started_peer(
    program: str, goal: Goal, seed: int, simulators: int
) -> tuple[Callable[[int], int], Callable[[Array], Any]]:
    """A peer's function that takes so many more steps and returns all that it has taken, and its greedy policy."""
    if program == MBPO:
        mbpo = Mbpo(goal.task.make(Path()), MOST_MBPO_STEPS, seed)

        def learn_mbpo(steps: int) -> int:
            mbpo.learn(steps)
            return mbpo.num_timesteps

        return learn_mbpo, mbpo.act

    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    plain = DummyVecEnv([lambda: goal.task.make(Path())] * simulators)
    normalised = VecNormalize(plain)
    model = make_peer(program, plain if goal.is_scaled else normalised, seed)

    def learn(steps: int) -> int:
        return int(model.learn(steps, reset_num_timesteps=False).num_timesteps)

    def act(seen: Array) -> Any:
        return model.predict(seen if goal.is_scaled else normalised.normalize_obs(seen), deterministic=True)[0]

    return learn, act


def peer(program: str, judge: Judge, seed: int, simulators: int, most_s: float) -> tuple[dict[str, Any], float, float]:
    """The result, its processor seconds, and its wait for simulators with a mean step of 1 s. Local."""
    learn, act = started_peer(program, judge.goal, seed, simulators)
    judge.steps = learn(0) if program == MBPO else 0
    spent_s = 0.0
    durations, waits = np.random.default_rng(seed), list[float]()
    while not judge.reached and spent_s + sum(waits) < most_s:
        began_s = time.process_time()
        steps = learn(int(judge.next_steps) - judge.steps)
        spent_s += time.process_time() - began_s
        judge.look(steps, act)
        rounds = judge.steps // simulators - len(waits)
        waits += durations.lognormal(-(SIGMA**2) / 2, SIGMA, (rounds, simulators)).max(1).tolist()
    return judge.result, spent_s, sum(waits)


def options() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", choices=["sac", "ppo", "model-based", *ALL_PEERS])
    parser.add_argument("--tasks", nargs="+", choices=GOALS, default=["pendulum"])
    parser.add_argument("--step-s", nargs="+", type=float, default=[1.0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument(
        "--settings",
        type=json.loads,
        default={},
        help="JSON: keywords of gala_mpi.train, and straggler, a factor on the last rank's step time",
    )
    parser.add_argument("--simulators", type=int, default=SIMULATORS, help="of a peer")
    parser.add_argument("--first-evaluation", type=int, default=FIRST_EVALUATION, help="after so many steps")
    parser.add_argument(
        "--most-s", type=float, default=3600, help="seconds after which a run is given up; a peer's at 1 s a step"
    )
    parser.add_argument("--out", type=Path, default=Path("time-to-policy.jsonl"))
    return parser


def main() -> None:
    """Make the runs that are missing."""
    from mpi4py.MPI import COMM_WORLD

    args, trained = options().parse_args(), {}
    torch.set_num_threads(1)
    done = COMM_WORLD.bcast(
        [json.loads(line)["run"] for line in args.out.read_text().splitlines()] if args.out.exists() else []
    )
    for program, task, seed, step_s in product(args.programs, args.tasks, args.seeds, args.step_s):
        run = {
            "program": program,
            "ranks": COMM_WORLD.size,
            "task": task,
            "seed": seed,
            "step_s": step_s,
            **args.settings,
        }
        if args.first_evaluation != FIRST_EVALUATION:
            run["first_evaluation"] = args.first_evaluation
        if program in ALL_PEERS and args.simulators != SIMULATORS:
            run["simulators"] = args.simulators
        if run in done:
            if COMM_WORLD.rank == 0:
                print(*run.values(), f"is already in {args.out}; to repeat it, give another --out", flush=True)
            continue
        judge = Judge(GOALS[task], args.first_evaluation)
        if program in ALL_PEERS:
            if (key := (program, task, seed)) not in trained:
                trained[key] = peer(program, judge, seed, args.simulators, args.most_s)
            result, spent_s, waits = trained[key]
            result = result | {"seconds": round(spent_s + step_s * waits, 1), "waiting_s": round(step_s * waits, 1)}
        else:
            result = ours(program, Watch(judge, args.most_s), seed, step_s, args.settings)
        if COMM_WORLD.rank == 0:
            print(*run.values(), result, flush=True)
            with args.out.open("a") as file:
                file.write(json.dumps({"run": run, **result, "machine": machine()}) + "\n")


if __name__ == "__main__":
    main()
