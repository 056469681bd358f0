"""The example report of the documentation, and the plots of its page on analysis:  python docs/reports/make.py

Takes six minutes, on two cores that do nothing else. Writes cartpole.html beside itself, and the plots to
docs/figures. Needs MPICH and the extra `analysis`:

    pip install -c constraints.txt -e '.[mpich,analysis]'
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


def train(ranks: int, name: str, settings: str) -> str:
    """An undisturbed run on CartPole; returns its folder."""
    options = f"--preset cartpole {settings} --out runs/{name}".split()
    subprocess.run(["mpirun", "-n", str(ranks), "gala-mpi", "train", *options], check=True)
    return f"runs/{name}"


def draw(command: str, *arguments: str) -> None:
    """Copy the plot of an analysis command to the figures. Its tables stay behind."""
    subprocess.run(["gala-mpi-analysis", command, *arguments, "--out", f"{command}.svg"], check=True)
    shutil.copy(f"{command}.svg", DOCS / "figures")


def main() -> None:
    """Make the runs in a folder of their own, then what is drawn of them."""
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        cartpole()
        report = DOCS / "reports" / "cartpole.html"
        subprocess.run(["gala-mpi-analysis", "report", "runs/cartpole", "--out", report], check=True)
        for command in FIGURES:
            draw(command, "runs/cartpole")
        seeds = [
            train(4, f"{exchange}-{seed}", f"--exchange {exchange} --seed {seed} --total-steps 150k")
            for exchange in ("gossip", "none")
            for seed in range(1, 6)
        ]
        for command in ("learning-curves", "compare"):
            draw(command, *seeds, "--by", "exchange")
        brief = "--time-limit-s 10 --total-steps 100M"
        sketched = f"{brief} --sketch-gradients --sketch-every-s 0.1"
        draw("gradients", *(train(4, f"{n}-simulators", f"{sketched} --simulators {n}") for n in (2, 32)))
        draw("efficiency", *(train(ranks, f"on-{ranks}", brief) for ranks in (1, 2, 8)))


if __name__ == "__main__":
    main()
