"""Greedy returns on examples/vessel, by the 30 default episodes of `gala-mpi eval`.

    python benchmarks/learning/vessel.py controller
    mpirun -n 2 python benchmarks/learning/vessel.py chain

controller: under 3,000 steps, with and without the PI controller as --base-controller, and the controllers alone.
chain: 20,480 steps of PPO in one start, and in starts that are stopped by a signal after 0.6 of a rollout each.
Each run prints a line of JSON. Needs cc and c++.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import resources
from itertools import product
from pathlib import Path
from typing import Any

import gymnasium
from mpi4py.MPI import COMM_WORLD

import gala_mpi
from gala_mpi.train import trainer

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "vessel"
PI, SEEDS, ROLLOUT = "controllers:PI", (1, 2, 3), 2048
# PPO finishes its last batch, of 512 steps.
BUDGETS = {"ppo": 2560, "sac": 2800}


class Preempted(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Signals its rank when its simulators have taken the steps that are `left`."""

    left = 0

    def step(self, action: Any) -> Any:
        Preempted.left -= 1
        if Preempted.left == 0:
            signal.raise_signal(signal.SIGTERM)
        return self.env.step(action)


def build(folder: Path) -> str:
    """The solver's command."""
    library = resources.files("gala_mpi") / "solver"
    subprocess.run(["cc", "-O2", "-c", f"{library}/gala_solver.c"], cwd=folder, check=True, timeout=300)
    command = ["c++", "-O2", f"-I{library}", str(EXAMPLE / "vessel.cpp"), "gala_solver.o", "-o", "vessel"]
    subprocess.run(command, cwd=folder, check=True, timeout=300)
    return str(folder / "vessel")


def score(run: Path | None, solver: str, **given: Any) -> float:
    """The mean return."""
    return round(gala_mpi.evaluate(run, env_command=solver, greedy=True, **given).mean_return, 2)


def controller(solver: str, folder: Path) -> Iterator[dict[str, Any]]:
    """The baselines, and both algorithms with and without a base controller."""
    for baseline in ("50", PI, "controllers:optimal"):
        yield {"baseline": baseline, "mean_return": score(None, solver, baseline=baseline)}
    for algorithm, base, seed in product(BUDGETS, (PI, None), SEEDS):
        run: dict[str, Any] = {"algorithm": algorithm, "base_controller": base, "seed": seed}
        out = folder / f"{algorithm}-{bool(base)}-{seed}"
        steps = gala_mpi.train(
            env_command=solver, total_steps=BUDGETS[algorithm], out=out, verbose=False, **run
        ).total_steps
        yield run | {"steps": steps, "mean_return": score(out, solver, base_controller=base)}


def chain(solver: str, folder: Path) -> Iterator[dict[str, Any]]:
    """One start against many."""
    # This solver is quick, and the rollout of a quick one is finished after a signal.
    vars(trainer)["LONG_UPDATE_S"] = 0.0
    for seed, each in product(SEEDS, (0, round(0.6 * ROLLOUT / COMM_WORLD.size))):
        out, starts, done = folder / f"{each}-{seed}", 0, False
        given: dict[str, Any] = {"env_command": solver, "wrapper": Preempted, "verbose": False, "seed": seed}
        while not done:
            Preempted.left, start = each, given | {"resume" if starts else "out": out}
            starts += 1
            try:
                done = bool(gala_mpi.train(algorithm="ppo", total_steps=10 * ROLLOUT, batch_steps=ROLLOUT, **start))
            except gala_mpi.TrainingInterrupted:
                continue
        Preempted.left = 0
        yield {"seed": seed, "starts": starts, "mean_return": score(out, solver, wrapper=Preempted)}


def main() -> None:
    """Collective."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["controller", "chain"])
    measure = {"controller": controller, "chain": chain}[parser.parse_args().what]
    sys.path.insert(0, str(EXAMPLE))
    with tempfile.TemporaryDirectory() as scratch:
        for row in measure(build(Path(scratch)), Path(COMM_WORLD.bcast(scratch))):
            if COMM_WORLD.rank == 0:
                print(json.dumps({"ranks": COMM_WORLD.size, **row}), flush=True)
        COMM_WORLD.Barrier()


if __name__ == "__main__":
    main()
