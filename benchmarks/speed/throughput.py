"""The CPU time of each kind of work on one core, in pairs of runs beside work that it can be compared with.

    pip install -c constraints.txt -e '.[peers]' sb3-contrib
    python benchmarks/speed/throughput.py --task FOLDER/task.toml --out benchmarks/results/throughput.json
    python benchmarks/speed/throughput.py --rows lstm share

The two sides of a row take turns (A B A B). Work within the process is timed after a warm-up, and a command from its
start to its exit. A peer gets the simulators, network, rollout, epochs and minibatches that gala-mpi has chosen.
The raw file has each side's steps or calls per CPU second. FOLDER is a copy of examples/water_heater in which the FMU
has been built.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.host import launcher, machine
from peers.protocol import Meter
from throughput_pairs import Runs
from throughput_rows import ROWS

LONGEST_S = 4 * 3600


def measure(args: argparse.Namespace) -> None:
    """Take the pairs of all rows in this process, and have rank 0 write each row's to a file. Collective."""
    import torch
    from mpi4py import MPI

    rank = MPI.COMM_WORLD.rank
    cores = sorted(os.sched_getaffinity(0))
    # With one core a rank starts no workers, whose time would not be counted.
    os.sched_setaffinity(0, [cores[rank % len(cores)]])
    task = str(args.task.absolute())
    # A peer's simulators write their files where they stand.
    os.chdir(args.folder)
    for name in args.rows:
        torch.set_num_threads(1)
        row = ROWS[name]
        settings = row.settings | {"env": task} if row.needs_task else row.settings
        sides = row.pair(Runs(args.folder / name, settings))
        pairs = []
        for _ in range(args.pairs):
            meters = [Meter(args.seconds) for _ in sides]
            for side, meter in zip(sides, meters, strict=True):
                side(meter)
            pairs.append(meters)
        if rank == 0:
            rates = [{"ours": round(ours.rate, 4), "other": round(other.rate, 4)} for ours, other in pairs]
            (args.folder / f"{name}.json").write_text(json.dumps(rates))


def launch(names: list[str], ranks: int, args: argparse.Namespace) -> dict[str, Any]:
    """Measure some rows in one job, and return their results. Exits if the job fails."""
    with tempfile.TemporaryDirectory() as folder:
        command = [launcher(), "-n", str(ranks), sys.executable, __file__, "--folder", folder, "--rows", *names]
        command += [f"--pairs={args.pairs}", f"--seconds={args.seconds}", f"--task={args.task}"]
        job = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=LONGEST_S)
        if job.returncode:
            sys.exit(job.stderr)
        about = {"machine": machine(), "seconds": args.seconds}
        return {name: about | {"pairs": json.loads(Path(folder, f"{name}.json").read_text())} for name in names}


def format_time(seconds: float) -> str:
    """Write a time with two digits, or three from 100 on, in the largest unit that keeps it at 1 or more."""
    unit, per_second = next((one for one in (("s", 1), ("ms", 1e3)) if seconds * one[1] >= 1), ("µs", 1e6))
    number = seconds * per_second
    return f"{number:.{int(number < 9.95)}f} {unit}"


def table(results: dict[str, Any]) -> str:
    """Tabulate the median of gala-mpi's time, and the median and range of its speed over the other side's."""
    lines = [["Work", "CPU time", "Compared with", "Ratio (range)"], ["---"] * 4]
    for name in filter(results.__contains__, ROWS):
        pairs = results[name]["pairs"]
        speed = statistics.median(pair["ours"] for pair in pairs)
        ratios = [pair["ours"] / pair["other"] for pair in pairs]
        ratio = f"**{statistics.median(ratios):.2f}** ({min(ratios):.2f}-{max(ratios):.2f})"
        row = ROWS[name]
        lines.append([row.title, f"{format_time(1 / speed)}/{row.unit}", row.other, ratio])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, help="by default all, but those on the FMU only with --task")
    parser.add_argument("--task", type=Path, help="the water heater's task file")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="the least CPU time that work within the process gets"
    )
    parser.add_argument("--out", type=Path, help="JSON file; results of other rows in it are kept")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.folder:
        measure(args)
        return
    rows = args.rows or [name for name in ROWS if args.task or not ROWS[name].needs_task]
    for name in rows:
        if ROWS[name].needs_task and not args.task:
            parser.error(f"the row `{name}` needs --task")
    if args.pairs < 1:
        parser.error("--pairs must be at least 1")
    results = json.loads(args.out.read_text()) if args.out and args.out.exists() else {}
    for ranks in sorted({ROWS[name].ranks for name in rows}):
        results |= launch([name for name in rows if ROWS[name].ranks == ranks], ranks, args)
        if args.out:
            args.out.write_text(json.dumps(results, indent=1) + "\n")
    print(table(results))


if __name__ == "__main__":
    main()
