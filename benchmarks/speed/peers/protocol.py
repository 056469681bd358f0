"""What ../throughput.py and the programs of this folder tell each other. Any environment can import it."""

from __future__ import annotations

import argparse

# The line after each update begins so.
UPDATED = "SPS"


def arguments(about: str | None) -> argparse.Namespace:
    """What a peer is to train, and how."""
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--game", required=True, help="Gymnasium id")
    parser.add_argument("--simulators", type=int, required=True, help="in all")
    parser.add_argument("--rollout", type=int, required=True, help="steps of each simulator between two updates")
    parser.add_argument("--network", required=True, help="as `gala-mpi train` names it")
    parser.add_argument("--algorithm", choices=("a2c", "ppo"), default="a2c")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--minibatches", type=int, default=1)
    parser.add_argument("--processes", action="store_true", help="stable-baselines3: each simulator gets a process")
    return parser.parse_args()


def updated() -> None:
    """Tell that an update has ended."""
    print(UPDATED, flush=True)
