"""Returns against steps on six plants, for our learners, peers and simple controllers, all on the same episodes.

    python benchmarks/learning/real_plants no-control controller ppo sac model-based
    python benchmarks/learning/real_plants model-based --plants cylinder --ranks 8 --budget-factor 2
    python benchmarks/learning/real_plants sbx-droq-small mbpo --plants cstr --seeds 1

Runs that --out already has are skipped, so the same command resumes. The cylinder needs OpenFOAM, and the water heater
OpenModelica. The other plants and the peers need `benchmarks/speed/peers/setup.sh plants .venv`.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
from dataclasses import replace
from importlib import metadata
from importlib.util import find_spec
from itertools import groupby, product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from harness.launch import ROOT
from suite.jobs import RUN_WITHIN_S, our_version, run_module
from suite.raw_files import append

from gala_mpi import UsageError
from real_plants.catalogue import PLANTS, Tutorial
from real_plants.records import FIXED, MBPO, OURS, TITLES, Run, read

INSTALL = "put the packages of `benchmarks/speed/peers/setup.sh plants .venv` in PYTHONPATH"


def options() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("players", nargs="+", choices=TITLES)
    parser.add_argument("--plants", nargs="+", choices=PLANTS, default=list(PLANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--ranks", type=int, default=2, help="of our learners")
    parser.add_argument("--settings", type=json.loads, default={}, help="keywords of gala_mpi.train, as JSON")
    parser.add_argument("--budget-factor", type=float, default=1.0, help="multiplies every budget")
    parser.add_argument("--built", type=Path, default=ROOT / "runs" / "built", help="keeps the tutorials' plants")
    parser.add_argument("--out", type=Path, default=ROOT / "runs" / "plants.jsonl")
    return parser


def planned(args: argparse.Namespace, player: str, plant: str, seed: int) -> Run:
    """A run, with only what matters to its player. Raises ValueError."""
    if player in FIXED:
        return Run(player, plant)
    run = Run(player, plant, budget=round(args.budget_factor * PLANTS[plant].task.steps), seed=seed)
    if player in OURS:
        return replace(run, ranks=args.ranks, settings=args.settings, version=our_version(player))
    try:
        return replace(run, version=metadata.version("mbrl" if player == MBPO else "sbx-rl"))
    except metadata.PackageNotFoundError as error:
        raise ValueError(f"{player} needs {error.name}; {INSTALL}") from None


def missing(args: argparse.Namespace) -> list[Run]:
    """The runs that are asked for and have no result. Raises ValueError."""
    if args.ranks < 1 or min(args.seeds) < 0 or not 0.1 <= args.budget_factor < math.inf:
        raise ValueError("--ranks must be at least 1, --seeds at least 0, and --budget-factor at least 0.1")
    if not isinstance(args.settings, dict):
        raise ValueError("--settings must be a JSON object")
    done = read(args.out)
    found: list[Run] = []
    for player, plant, seed in product(args.players, args.plants, args.seeds):
        run = planned(args, player, plant, seed)
        if any(old.player == player and (old.settings, old.version) != (run.settings, run.version) for old in done):
            remedy = "delete its lines, or give another --out"
            raise ValueError(f"{args.out} has {player} with other settings or another version; {remedy}")
        if run not in done + found:
            found.append(run)
    return found


def prepare(name: str, built: Path) -> None:
    """Build a plant, or see that its package is there. Raises ValueError and UsageError."""
    plant = PLANTS[name]
    if isinstance(plant.task, Tutorial):
        plant.task.build(built)
    if plant.package and not find_spec(plant.package):
        raise ValueError(f"{name} needs {plant.package}; {INSTALL}, or leave it out of --plants")


def launch(runs: list[Run], built: Path, out: Path) -> int:
    """Make the runs of one player in one job; returns its exit code."""
    out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="plants-") as scratch:
        plan = Path(scratch, "plan.jsonl")
        for run in runs:
            append(plan, run)
        words = ["real_plants.players", str(plan), str(built), str(out)]
        return run_module(words, runs[0].ranks, RUN_WITHIN_S * len(runs))


def main() -> int:
    """Make the runs that are missing."""
    args = options().parse_args()
    try:
        runs = missing(args)
        for name in dict.fromkeys(run.plant for run in runs):
            prepare(name, args.built.resolve())
        for _, job in groupby(runs, lambda run: run.player):
            if code := launch(list(job), args.built.resolve(), args.out.resolve()):
                return code
    except (ValueError, OSError, UsageError) as error:
        print(error, file=sys.stderr)
        return 2
    print(f"{args.out} has all of these runs; {len(runs)} are new")
    return 0


if __name__ == "__main__":
    sys.exit(main())
