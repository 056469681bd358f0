"""Train with default settings on 16 cheap tasks, and compare with stable-baselines3.

    python benchmarks/learning/suite --ranks 1 8 --peer
    python benchmarks/learning/suite --ranks 32 --exchange gossip allreduce --tasks gantry heater
    python benchmarks/learning/suite --ranks 1 --label small-batches --settings '{"minibatches": 32}'
    python benchmarks/learning/suite --algorithm sac --ranks 8 --peer --budget-factor 0.1

Runs that --out already has are skipped, so the same command resumes. Without --ranks and --peer it only prints the
tables. Leave the held-out tasks alone until the settings are final. To measure another release, use its Python.
Needs the extras box2d, mujoco and peers, CMake and a Fortran compiler.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from importlib import metadata
from importlib.util import find_spec
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from harness.launch import ROOT

from gala_mpi.train.auto.rule import CANDIDATES
from suite.jobs import make_runs, our_version
from suite.peers import DROQ
from suite.results import PEER, PEER_LABELS, Run, read, tables
from suite.tasks import DISCRETE, TASKS, TASKS_AND_PROBES

GROUPS = {
    "tuning": [name for name, task in TASKS.items() if not task.held_out],
    "held-out": [name for name, task in TASKS.items() if task.held_out],
}
# What each algorithm adds to the name of a column.
SUFFIXES = {"ppo": "", "sac": " SAC", "model-based": " model-based", "auto": " auto"}
FIXED = {"env", "env_command", "total_steps", "seed", "exchange", "out", "verbose"}


def options() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", nargs="+", type=int, default=[], help="train gala-mpi on jobs of these sizes")
    parser.add_argument("--exchange", nargs="+", choices=["gossip", "allreduce"], default=["gossip"])
    parser.add_argument(
        "--algorithm", choices=SUFFIXES, default="ppo", help="of both; sac and model-based skip discrete tasks"
    )
    parser.add_argument("--peer", nargs="?", const=PEER, choices=PEER_LABELS, help=f"train {PEER}, or the one named")
    parser.add_argument("--tasks", nargs="+", choices=[*GROUPS, *TASKS_AND_PROBES], default=["tuning"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--label", default="default", help="names gala-mpi's column; change it when the code changes")
    parser.add_argument("--settings", type=json.loads, default={}, help="keywords of gala_mpi.train, as JSON")
    parser.add_argument("--budget-factor", type=float, default=1.0, help="multiplies every budget")
    parser.add_argument("--out", type=Path, default=ROOT / "runs" / "suite.jsonl")
    return parser


def missing(args: argparse.Namespace, tasks: list[str]) -> list[Run]:
    """The runs that are asked for and have no result. Raises ValueError."""
    if min(args.ranks, default=1) < 1 or min(args.seeds) < 0 or not 0 < args.budget_factor < math.inf:
        raise ValueError("--ranks and --budget-factor must be above 0, and --seeds at least 0")
    if not isinstance(args.settings, dict) or FIXED & args.settings.keys():
        raise ValueError(f"--settings must be a JSON object without {', '.join(sorted(FIXED))}")
    if args.label.startswith(PEER_LABELS):
        raise ValueError(f"--label {args.label} is reserved; use --peer")
    if args.peer and args.algorithm in ("model-based", "auto"):
        raise ValueError(f"the peers have no {args.algorithm} learner; give --algorithm sac with --peer")
    suffix = SUFFIXES[args.algorithm]
    chosen = {"algorithm": args.algorithm} if suffix else {}
    jobs = [
        (
            args.label + suffix,
            ranks,
            exchange if ranks > 1 else "gossip",
            chosen | args.settings,
            "; ".join(map(our_version, CANDIDATES if args.algorithm == "auto" else [args.algorithm])),
        )
        for ranks, exchange in product(args.ranks, args.exchange)
    ]
    if args.peer == DROQ:
        if args.algorithm != "sac":
            raise ValueError(f"{DROQ} is a variant of SAC; add --algorithm sac")
        if not find_spec("sbx"):
            raise ValueError(f"{DROQ} needs SBX in PYTHONPATH; docs/results/sac.md has the commands")
        jobs.append((DROQ, 1, "none", chosen, metadata.version("sbx-rl")))
    elif args.peer:
        jobs.append((PEER + suffix, 1, "none", chosen, metadata.version(PEER)))
    done, found = read(args.out), list[Run]()
    for (label, ranks, exchange, settings, version), seed, task in product(jobs, args.seeds, tasks):
        if any(run.label == label and (run.settings, run.version) != (settings, version) for run in done):
            raise ValueError(
                f"{args.out} has {label!r} with other settings or another version; change --label or --out"
            )
        if (run := Run(label, ranks, exchange, args.budget_factor, task, seed, settings, version)) not in done + found:
            found.append(run)
    return found


def main() -> int:
    """Make the runs that are missing, and print the tables."""
    args = options().parse_args()
    tasks = [task for name in args.tasks for task in GROUPS.get(name, [name])]
    tasks = [task for task in tasks if args.algorithm in ("ppo", "auto") or task not in DISCRETE]
    try:
        if code := make_runs(missing(args, tasks), args.out):
            return code
    except (ValueError, OSError, metadata.PackageNotFoundError) as error:
        print(error, file=sys.stderr)
        return 2
    shown = "\n\n".join(tables([run for run in read(args.out) if run.task in tasks]))
    print(shown or f"{args.out} has no results of these tasks; give --ranks or --peer")
    return 0


if __name__ == "__main__":
    sys.exit(main())
