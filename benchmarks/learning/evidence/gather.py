"""Learning results by experiment: runs the grid of a question, and writes one row a run into its table.

    python benchmarks/learning/evidence/gather.py robustness
    python benchmarks/learning/evidence/gather.py --quick
    python benchmarks/learning/evidence/gather.py epsilon-ball --where seed=1 ranks=8 --again

The first command may be interrupted at any point, or killed: given again it goes on. A run that was stopped goes on
from its checkpoints, and one that has its row is not made again. The second runs the smallest instance of every
question, and keeps its tables with its runs. The third repeats a part of a question whose rows are published. Its
table, too, lies with its runs, in runs/evidence. `gala-mpi-analysis evidence` draws figures and tables from all.

Runs are ordinary `mpirun -n N gala-mpi train`, one at a time on each core, whatever its number of ranks. A question is
a file of its name beside this one (see `grids`); what is measured, `measures` says. Some questions have runs of
stable-baselines3 beside ours (see `peer`): for them install the extra `peers`.

Several drivers may share a checkout, each with cores or a node of its own. They divide the runs among themselves by
file locks, so the file system must have locks that hold between all of them. SIGKILL frees the locks of a driver,
but does not end its runs: kill those with it.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import io
import math
import os
import queue
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "benchmarks"))

import peer  # noqa: E402
from grids import PEER, RANKS, Cell, cells, questions  # noqa: E402
from harness.host import launcher, machine  # noqa: E402
from measures import measure, measure_peer  # noqa: E402

from gala_analysis.evidence import FACTS, NUMBERS, WHERE_HELP  # noqa: E402
from gala_mpi.diagnostics.status import Status, status_of  # noqa: E402
from gala_mpi.errors import UsageError  # noqa: E402
from gala_mpi.exit_codes import EXIT_DIVERGED, EXIT_LOST, EXIT_OK  # noqa: E402
from gala_mpi.files import write_file  # noqa: E402
from gala_mpi.output import complain, say  # noqa: E402

RESULTS = ROOT / "benchmarks" / "results" / "evidence"
RUNS = ROOT / "runs" / "evidence"
ENDED = (EXIT_OK, EXIT_LOST, EXIT_DIVERGED)
TABLE_TIMEOUT_S = 300


class Table:
    """The CSV of a question: a row for each run that has ended. Threads and other processes may add to it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def _rows(self) -> list[dict[str, Any]]:
        return [*csv.DictReader(self._path.read_text("utf-8").splitlines())] if self._path.exists() else []

    @property
    def runs(self) -> set[str]:
        """The names of the runs that have a row now."""
        return {row["run"] for row in self._rows()}

    def add(self, row: dict[str, Any]) -> None:
        """Write all anew, so that whoever is killed leaves a whole table. Raises Timeout if the table stays locked."""
        with FileLock(f"{self._path}.lock", timeout=TABLE_TIMEOUT_S):
            rows, text = [*self._rows(), row], io.StringIO()
            columns = dict.fromkeys(name for one in [*rows, FACTS, NUMBERS] for name in one)
            writer = csv.DictWriter(text, list(columns), lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)
            write_file(self._path, text.getvalue().encode())


def about() -> dict[str, str]:
    """The commit and the machine, for a row. The commit ends in -dirty if the package differs from it."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", "--no-optional-locks", "-C", str(ROOT), *words], text=True).strip()

    dirty = "-dirty" if git("status", "--porcelain", "--", "gala_mpi", "src") else ""
    return {"commit": git("rev-parse", "--short", "HEAD") + dirty, "machine": machine()}


class Gatherer:
    """Makes runs in `folder`, each once, until it is told to stop."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._stopped = folder, threading.Event()
        self._under_way: set[subprocess.Popen[bytes]] = set()
        self.failed = 0
        self.skipped: list[tuple[Cell, Table]] = []

    def gather(self, cell: Cell, table: Table) -> None:
        """Bring a run to its end, from wherever it stands, and add its row; unless another driver is at it."""
        if self._stopped.is_set():
            return
        folder = self._folder / cell.name
        try:
            claim = FileLock(f"{folder}.lock").acquire(blocking=False)
        except Timeout:
            say(f"{cell.name}: skipped, as it is under way already")
            self.skipped.append((cell, table))
            return
        with claim:
            # Only who holds the claim adds this row, so the answer stays true.
            if cell.name not in table.runs:
                self._finish(cell, folder, table)

    def _finish(self, cell: Cell, folder: Path, table: Table) -> None:
        # A driver may run for days, and each run has the code of the moment at which it starts.
        origin = about()
        if _end_of(cell, folder) is None:
            self._train(cell, folder)
        if self._stopped.is_set():
            return
        if (facts := _end_of(cell, folder)) is None:
            self.failed += 1
            complain(f"{cell.name}: has not come to its end; see {folder}.log")
            return
        measured = (measure_peer if cell.is_peer else measure)(folder, cell.level)
        numbers = {name: "" if math.isnan(value) else f"{value:.4g}" for name, value in measured.items()}
        table.add({**cell.settings, "run": cell.name, **origin, **facts, **numbers})
        say(f"{cell.name}: {', '.join(f'{name} {value}' for name, value in numbers.items() if value)}")

    def _train(self, cell: Cell, folder: Path) -> None:
        """Begin a run, or go on with it, and wait for its end."""
        if cell.is_peer:
            shown, command = PEER, [sys.executable, peer.__file__, str(folder), *cell.options]
        else:
            ranks = str(cell.settings[RANKS])
            shown = f"mpirun -n {ranks} gala-mpi train"
            # The options of a run that was killed before it had noted its settings must be given again.
            options = [*cell.options, "--out" if _status(folder) is None else "--resume", str(folder)]
            command = [launcher(), "-n", ranks, sys.executable, "-m", "gala_mpi", "train", *options]
        say(f"{cell.name}: {shown} {' '.join(cell.options)}")
        with Path(f"{folder}.log").open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT)
            self._under_way.add(process)
            # It may have been told meanwhile.
            if self._stopped.is_set():
                process.terminate()
            process.wait()
            self._under_way.discard(process)

    def stop(self) -> None:
        """End the runs that are under way, and begin no more."""
        self._stopped.set()
        for process in [*self._under_way]:
            process.terminate()


def _end_of(cell: Cell, folder: Path) -> dict[str, int] | None:
    """How a run has ended; None if it has not."""
    if cell.is_peer:
        return {"exit_code": EXIT_OK, "steps": cell.settings["total_steps"]} if (folder / peer.GAMES).exists() else None
    if (status := _status(folder)) is None or status.code not in ENDED:
        return None
    return {"exit_code": status.code, "starts": status.segment + 1, "steps": status.steps}


def _status(folder: Path) -> Status | None:
    """How a run stands, as `gala-mpi status` tells it; None if there is none yet."""
    try:
        return status_of(folder)
    except UsageError:
        return None


def _pin(cores: queue.SimpleQueue[int]) -> None:
    """Keep this thread, and all that it starts, on a core of its own."""
    os.sched_setaffinity(0, {cores.get()})


def arguments() -> argparse.Namespace:
    """What the command line says."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names, cores = questions(), len(os.sched_getaffinity(0))
    parser.add_argument("questions", nargs="*", metavar="QUESTION", help=f"{', '.join(names)}; by default all")
    parser.add_argument("--quick", action="store_true", help="run a minimal version of each grid")
    parser.add_argument("--again", action="store_true", help="repeat published runs, and leave their table as it is")
    parser.add_argument("--where", nargs="*", default=[], metavar="SETTING=VALUE", help=WHERE_HELP)
    parser.add_argument("--at-once", type=int, default=cores, help="runs at a time; by default one a core")
    args = parser.parse_args()
    if unknown := set(args.questions) - {*names}:
        parser.error(f"unknown grid {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    args.cells = {
        question: [cell for cell in cells(question, quick=args.quick) if cell.has(args.where)]
        for question in args.questions or names
    }
    if not any(args.cells.values()):
        parser.error(f"--where: no run matches {' '.join(args.where)}; see the grid's TOML file for its settings")
    if not 1 <= args.at_once <= cores:
        parser.error(f"--at-once: invalid value {args.at_once}; expected 1 to {cores}, the number of cores")
    return args


def main() -> int:
    """The command line; exit code 1 if a run has not come to its end."""
    args = arguments()
    runs = RUNS / "quick" if args.quick else RUNS
    results = runs if args.quick or args.again else RESULTS
    for folder in (runs, results):
        folder.mkdir(parents=True, exist_ok=True)
    cores: queue.SimpleQueue[int] = queue.SimpleQueue()
    for core in os.sched_getaffinity(0):
        cores.put(core)
    gatherer = Gatherer(runs)
    # Ranks share a core. One that waits in MPICH's all-reduce is to leave it to the others.
    os.environ.setdefault("MPIR_CVAR_CH4_PROGRESS_THROTTLE", "1")
    os.environ.setdefault("MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT", "16")
    # A batch system asks so.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ThreadPoolExecutor(args.at_once, initializer=_pin, initargs=(cores,)) as pool:
        work = []
        for question, wanted in args.cells.items():
            table = Table(results / f"{question}.csv")
            made = table.runs
            left = [cell for cell in wanted if cell.name not in made]
            say(f"{question}: {len(left)} runs to make; rows in {results / question}.csv")
            work += [pool.submit(gatherer.gather, cell, table) for cell in left]
        try:
            for one in work:
                one.result()
            # A run that was under way for another question has no row in this one yet. Or its driver has stopped.
            for one in [pool.submit(gatherer.gather, *skipped) for skipped in gatherer.skipped.copy()]:
                one.result()
        except BaseException:
            gatherer.stop()
            raise
    return 1 if gatherer.failed else 0


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit(130)
