"""Greedy returns on Pendulum-v1 without its velocity, by the 30 default episodes of `gala-mpi eval`.

    python benchmarks/learning/history.py

SAC trains on one rank with and without --history, and for comparison with the velocity. Each run prints a line of JSON.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import gymnasium
from gymnasium.spaces import Box
from gymnasium.wrappers import TransformObservation

import gala_mpi

SEEDS = (1, 2, 3)
STEPS = 8000
# Whether the velocity is observed, and the history.
SETTINGS = ((False, 0), (False, 2), (True, 0))


def without_velocity(env: gymnasium.Env[Any, Any]) -> gymnasium.Env[Any, Any]:
    """The pendulum shows only the cosine and the sine of its angle."""
    return TransformObservation(env, lambda observation: observation[:2], Box(-1, 1, (2,)))


def mean_return(folder: Path, seed: int, history: int, *, velocity: bool) -> float:
    """Train a policy, and evaluate it."""
    task: dict[str, Any] = {"env": "Pendulum-v1", "wrapper": () if velocity else without_velocity}
    # A fixed replay ratio makes the result independent of the machine's speed.
    learner: dict[str, Any] = {"algorithm": "sac", "replay_ratio": 1.0, "total_steps": STEPS, "seed": seed}
    gala_mpi.train(history=history, out=folder, verbose=False, **task, **learner)
    return round(gala_mpi.evaluate(folder, greedy=True, **task).mean_return, 1)


def main() -> None:
    """Make all runs, one after the other."""
    for velocity, history in SETTINGS:
        for seed in SEEDS:
            with tempfile.TemporaryDirectory() as scratch:
                found = mean_return(Path(scratch, "run"), seed, history, velocity=velocity)
            row = {"velocity": velocity, "history": history, "seed": seed, "steps": STEPS, "mean_return": found}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
