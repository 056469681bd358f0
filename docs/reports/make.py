"""The reports of the documentation, and the figures of their first run:  python docs/reports/make.py

Takes 45 minutes, on a machine that does nothing else. Writes cartpole.html and pong.html beside itself, and to
docs/figures what the commands in FIGURES draw. Needs MPICH and the extra `analysis`:

    pip install -c constraints.txt -e '.[mpich,analysis]'

With the argument `cartpole` it leaves Pong out, and takes two minutes.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1]
FIGURES = ("consensus", "health", "staleness", "throughput")
CARTPOLE = (
    "--preset cartpole --time-limit-s 60 --total-steps 100_000_000 --neighbour-timeout-s 5 --sketch-every-s 0.5 "
    "--out runs/cartpole"
)
PONG = "--preset gala-atari --time-limit-s 2400 --out runs/pong"
# Rank 1 is stopped for half of its time, and rank 3 is killed after a while.
STOPPED_S, GOES_ON_S, KILLED_AFTER_S = 0.03, 0.03, 40.0


def cartpole() -> None:
    """A run of four ranks, one of which is slow, and one is lost."""
    # Each shell notes its process, and becomes the rank.
    rank = ("sh", "-c", 'echo $$ > "$PMI_RANK"; exec gala-mpi train "$@"', "sh", *CARTPOLE.split())
    outlive = ("-disable-auto-cleanup", "-n", "4", "sh", DOCS.parent / "jobs" / "outlive.sh")
    with subprocess.Popen(["mpirun", *outlive, *rank]) as job, contextlib.suppress(ProcessLookupError):
        while job.poll() is None and not Path("runs/cartpole/rank-00003.h5").exists():
            time.sleep(0.1)
        slow, killed = (int(Path(name).read_text()) for name in ("1", "3"))
        begin_s = time.monotonic()
        while job.poll() is None:
            os.kill(slow, signal.SIGSTOP)
            time.sleep(STOPPED_S)
            os.kill(slow, signal.SIGCONT)
            time.sleep(GOES_ON_S)
            if killed and time.monotonic() - begin_s > KILLED_AFTER_S:
                os.kill(killed, signal.SIGKILL)
                killed = 0


def analyse(command: str, run: str, out: Path) -> None:
    """Run a command of the analysis."""
    subprocess.run(["gala-mpi-analysis", command, f"runs/{run}", "--out", out], check=True)


def main() -> None:
    """Make the runs in a folder of their own, then what is drawn of them."""
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        cartpole()
        analyse("report", "cartpole", DOCS / "reports" / "cartpole.html")
        for name in FIGURES:
            # Its tables stay behind.
            analyse(name, "cartpole", Path(f"{name}.svg"))
            shutil.copy(f"{name}.svg", DOCS / "figures")
        if sys.argv[1:] == ["cartpole"]:
            return
        subprocess.run(["mpirun", "-n", "2", "gala-mpi", "train", *PONG.split()], check=True)
        analyse("report", "pong", DOCS / "reports" / "pong.html")


if __name__ == "__main__":
    main()
