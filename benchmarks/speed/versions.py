"""Two versions of gala-mpi train in turn on one machine: what the later one costs.

    git worktree add ../before v0.1.0
    (cd ../before && make setup)
    python benchmarks/speed/versions.py ../before/.venv .venv --out versions.json
    python benchmarks/speed/versions.py ../before/.venv .venv --ranks 2 --preset cartpole --total-steps 200_000

Names the environment of each version. They take turns (A B, B A, and so on) at the same training, with one thread a
rank. Of each pair two ratios are taken, later to earlier: of the processor's seconds, start included, which other work
on the machine changes little; and of the steps per second after the first quarter of a run.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import h5py
from harness.host import machine
from held_up import read


def train(environment: Path, args: argparse.Namespace) -> dict[str, Any]:
    """One run of a version: its commit, the processor's seconds, and steps per second of all ranks."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory() as scratch:
        programs, out = environment.absolute() / "bin", Path(scratch) / "run"
        command = [programs / "mpirun", "-n", str(args.ranks), programs / "gala-mpi", "train", "--out", out]
        command += ["--preset", args.preset, "--total-steps", args.total_steps]
        done = subprocess.run(command, env={**os.environ, "OMP_NUM_THREADS": "1"}, capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"{environment}: exit code {done.returncode}\n{done.stderr}")
        speed = sum(read(path)[0] for path in out.glob("rank-*.h5"))
        with h5py.File(out / "rank-00000.h5", "r", locking=False) as file:
            commit = str(file.attrs.get("commit", ""))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return {"commit": commit, "cpu_s": round(cpu_s, 2), "steps_per_s": round(speed)}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path, help="environment of the earlier version, with MPICH in it")
    parser.add_argument("later", type=Path)
    parser.add_argument("--pairs", type=int, default=6)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--preset", default="gala-atari")
    parser.add_argument("--total-steps", default="20_000")
    parser.add_argument("--out", type=Path, help="JSON file of the results")
    args = parser.parse_args()
    pairs: list[dict[str, dict[str, Any]]] = []
    for number in range(args.pairs):
        order = ("before", "later")[:: -1 if number % 2 else 1]
        pairs.append({name: train(getattr(args, name), args) for name in order})
        print(json.dumps(pairs[-1]), flush=True)
    ratios = {
        f"{name} later/before": [round(pair["later"][name] / pair["before"][name], 3) for pair in pairs]
        for name in ("cpu_s", "steps_per_s")
    }
    medians = {f"median {name}": round(statistics.median(values), 3) for name, values in ratios.items()}
    # The arguments say where the environments are, which is nobody's affair.
    about = f"--pairs {args.pairs} --ranks {args.ranks} --preset {args.preset} --total-steps {args.total_steps}"
    command = f"python benchmarks/speed/versions.py BEFORE LATER {about}"
    found = {"command": command, "machine": machine(), **medians, **ratios, "pairs": pairs}
    print(json.dumps(medians))
    if args.out is not None:
        args.out.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
