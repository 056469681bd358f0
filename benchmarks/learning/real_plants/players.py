"""The program of each rank: `python -m real_plants.players PLAN BUILT RESULTS` makes the runs in the file PLAN.

Processor time covers set-up and training on all ranks, with their solvers, but no evaluation.
"""

from __future__ import annotations

import math
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from harness.host import machine
from suite.peers import make_peer
from suite.plants import Array
from suite.raw_files import append
from suite.tasks import baseline, evaluate
from suite.trainers import meet, processor_s

import gala_mpi
from real_plants.catalogue import PLANTS
from real_plants.mbpo import Mbpo
from real_plants.records import CONTROLLER, MBPO, NO_CONTROL, OURS, Run, read

Act = Callable[[Array], Any]


def points(run: Run) -> list[int]:
    """The steps at which a run is evaluated. They double up to its budget."""
    return [run.budget // 2**halvings for halvings in reversed(range(PLANTS[run.plant].points))]


def greedy(policy: gala_mpi.TrainedPolicy) -> Act:
    """A player for one evaluation. It carries the policy's history along."""
    state = None

    def act(observations: Array) -> Any:
        nonlocal state
        actions, state = policy.predict(observations, state)
        return actions

    return act


def snapshot(state: gala_mpi.TrainingState) -> gala_mpi.TrainedPolicy:
    """This rank's policy as it is now, by way of a checkpoint. Local."""
    state._rank.checkpointer.save(state.update, state.agent_steps, state.time_s)
    return gala_mpi.load_policy(state.folder, state.rank)


class Snapshots(gala_mpi.Callback):
    """Keeps the first policy of rank 0 after each of these steps. To evaluate it at once would hold up that rank."""

    def __init__(self, due: list[int]) -> None:
        self.due = due
        self.policies: dict[int, gala_mpi.TrainedPolicy] = {}

    def on_update(self, state: gala_mpi.TrainingState) -> None:
        steps = state.total_steps
        if state.rank == 0 and self.due and steps >= self.due[0]:
            self.due = [later for later in self.due if later > steps]
            self.policies[steps] = snapshot(state)


def judged(run: Run, built: Path, act: Act) -> float | None:
    """The mean return on the plant's evaluation episodes, if it is finite."""
    found = evaluate(PLANTS[run.plant].task, built, act)
    return float(f"{found:.5g}") if math.isfinite(found) else None


def play_controller(run: Run, built: Path) -> float | None:
    """The return of the simple controller, of which each episode has its own."""
    plant = PLANTS[run.plant]
    controllers = [plant.make_controller() for _ in range(plant.task.episodes)]
    return judged(run, built, lambda seen: [control(row) for control, row in zip(controllers, seen, strict=True)])


def train_ours(run: Run, built: Path) -> Run | None:
    """The result, on rank 0. Its last policy is the mean of all ranks. Collective."""
    from mpi4py.MPI import COMM_WORLD

    meet()
    out = Path(COMM_WORLD.bcast(None if COMM_WORLD.rank else tempfile.mkdtemp()))
    snapshots = Snapshots(points(run)[:-1])
    given = PLANTS[run.plant].task.keywords(built) | run.settings
    given |= {"algorithm": run.player, "total_steps": run.budget, "seed": run.seed}
    began_s = processor_s()
    try:
        result = gala_mpi.train(out=out, verbose=False, callbacks=[snapshots], **given)
    except gala_mpi.TrainingError as error:
        # Only divergence is a result of the settings. After another fault the run is to be repeated.
        if error.result is None or error.result.lost or not error.result.diverged:
            raise
        result = error.result
    spent_s = COMM_WORLD.allreduce(processor_s() - began_s)
    if COMM_WORLD.rank:
        return None
    earlier = {steps: policy for steps, policy in snapshots.policies.items() if steps < run.budget}
    curve = [(steps, judged(run, built, greedy(policy))) for steps, policy in earlier.items()]
    last = None if result.diverged else judged(run, built, greedy(gala_mpi.load_policy(out)))
    return replace(run, curve=[*curve, (result.total_steps, last)], processor_s=spent_s)


def stages_of_sbx(run: Run, built: Path) -> Iterator[tuple[int, Act]]:
    """Train on one environment behind `VecNormalize`, as in the suite. Yield the steps and the policy at each point."""
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    with closing(VecNormalize(DummyVecEnv([lambda: PLANTS[run.plant].make_for_training(built)]))) as env:
        model = make_peer(run.player, env, run.seed)
        for steps in points(run):
            model.learn(steps - model.num_timesteps, reset_num_timesteps=False)
            yield model.num_timesteps, lambda seen: model.predict(env.normalize_obs(seen), deterministic=True)[0]


def stages_of_mbpo(run: Run, built: Path) -> Iterator[tuple[int, Act]]:
    """Train on one environment. Yield the steps and the policy at each point."""
    with PLANTS[run.plant].make_for_training(built) as env:
        model = Mbpo(env, run.budget, run.seed)
        for steps in points(run):
            model.learn(steps - model.num_timesteps)
            yield model.num_timesteps, model.act


def train_peer(run: Run, built: Path) -> Run:
    """The result. Local."""
    # JAX starts a thread for each core that it may use, and their waiting would count as processor time.
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    stages = stages_of_mbpo if run.player == MBPO else stages_of_sbx
    curve = []
    began_s = processor_s()
    evaluating_s = 0.0
    for steps, act in stages(run, built):
        paused_s = processor_s()
        curve.append((steps, judged(run, built, act)))
        evaluating_s += processor_s() - paused_s
    return replace(run, curve=curve, processor_s=processor_s() - began_s - evaluating_s)


def result_of(run: Run, built: Path) -> Run | None:
    """Make a run; only rank 0 gets its result. Collective."""
    if run.player == NO_CONTROL:
        return replace(run, curve=[(0, float(f"{baseline(PLANTS[run.plant].task, built):.5g}"))])
    if run.player == CONTROLLER:
        return replace(run, curve=[(0, play_controller(run, built))])
    return train_ours(run, built) if run.player in OURS else train_peer(run, built)


def main(plan: Path, built: Path, results: Path) -> None:
    """Append each result as soon as it is known."""
    torch.set_num_threads(1)
    # The folders of runs and simulators end with the plan's.
    tempfile.tempdir = str(plan.parent)
    for planned in read(plan):
        if run := result_of(planned, built):
            append(results, replace(run, processor_s=round(run.processor_s, 1), machine=machine()))
            shown = f"{run.player}: {run.plant}, seed {run.seed}: {run.curve}, {run.processor_s:.0f} s"
            print(shown, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        main(*map(Path, sys.argv[1:]))
    except gala_mpi.UsageError as refusal:
        print(refusal, file=sys.stderr)
        sys.exit(refusal.exit_code)
