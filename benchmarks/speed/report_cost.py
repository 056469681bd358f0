"""What `gala-mpi-analysis` takes: time and memory, and the size of the report's page.

    python benchmarks/speed/report_cost.py --out benchmarks/results/report-cost.json
    python benchmarks/speed/report_cost.py --rows --out benchmarks/results/report-cost.json
    python benchmarks/speed/report_cost.py --rows 1_000_000 --ranks 3

The runs are made up (harness/stories.py). Reports are on a day of 32 ranks and an hour of 256, with a record of
an update each second, and an episode each two. One rank is slow, and one was killed.

With --rows `learning-curves` and `health` read a run instead whose ranks have 10 million rows each in the tables of
updates, their parts, episodes and neighbours. Its files are links to those of two ranks, so that 8 GB are enough in
TMPDIR. They may all be in the system's cache, so that nothing is said of the disk. Beside other work seconds say
little, and those of a processor more.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.host import machine
from harness.stories import Story, make

from gala_mpi.storage.run_folder import rank_file

# Ranks, and hours.
RUNS = ((32, 24), (256, 1))


def make_alone(run: Path, story: Story) -> None:
    """Make a run in a process of its own: what it takes would count as memory of commands that are started later."""
    process = multiprocessing.Process(target=make, args=(run, story))
    process.start()
    process.join()
    if process.exitcode:
        sys.exit("the run could not be made")


def cost(*command: str | Path) -> dict[str, float]:
    """Run a command of the analysis; what it took."""
    begin_s = time.monotonic()
    process = subprocess.Popen([sys.executable, "-m", "gala_analysis", *command])
    _, status, used = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"{command[0]} failed")
    return {
        "seconds": round(time.monotonic() - begin_s, 1),
        "processor_s": round(used.ru_utime + used.ru_stime, 1),
        "memory_bytes": 1024 * used.ru_maxrss,
    }


def report(ranks: int, hours: float) -> dict[str, float]:
    """Make such a run, and report on it."""
    with tempfile.TemporaryDirectory() as folder:
        run, page = Path(folder) / "run", Path(folder) / "page.html"
        seconds = round(3600 * hours)
        story = Story(
            ranks, seconds / 60, seconds, episodes=seconds // 2, slow={3: 2.0}, killed_at_min={5: seconds / 120}
        )
        make_alone(run, story)
        run_bytes = sum(path.stat().st_size for path in run.iterdir())
        took = cost("report", run, "--out", page)
        return {"ranks": ranks, "hours": hours, "run_bytes": run_bytes, **took, "page_bytes": page.stat().st_size}


def read(ranks: int, rows: int) -> dict[str, Any]:
    """Make a run of so many rows a rank and table, and read it."""
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder) / "run"
        make_alone(run, Story(2, minutes=1440, rows=rows, episodes=rows, about={"size": ranks}))
        for rank in range(2, ranks):
            rank_file(run, rank).hardlink_to(rank_file(run, rank % 2))
        run_bytes = sum(path.stat().st_size for path in run.iterdir())
        took = {command: cost(command, run, "--out", Path(folder)) for command in ("learning-curves", "health")}
        return {"ranks": ranks, "rows": rows, "run_bytes": run_bytes, **took}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="?", const=10_000_000, help="of each rank and table (10 million)")
    parser.add_argument("--ranks", type=int, default=32, help="that have these rows (default 32)")
    parser.add_argument("--out", type=Path, help="write the numbers to this JSON file, beside those of the other kind")
    args = parser.parse_args()
    found = json.loads(args.out.read_text()) if args.out and args.out.exists() else {}
    found["machine"] = machine()
    if args.rows:
        found["long_run"] = read(args.ranks, args.rows)
    else:
        found["runs"] = [report(*size) for size in RUNS]
    print(text := json.dumps(found, indent=2))
    if args.out:
        args.out.write_text(text + "\n")


if __name__ == "__main__":
    main()
