"""A small trained run, and a way to run commands on it without a launcher."""

from __future__ import annotations

import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from conftest import Once, either

STEPS = "10_000"


class Alone:
    """The communicator of a job of one rank, as far as commands need it."""

    rank, size = 0, 1

    def bcast(self, value: Any) -> Any:
        return value

    def allgather(self, value: Any) -> list[Any]:
        return [value]

    gather = allgather

    def Ibarrier(self):
        return SimpleNamespace(Test=lambda: True)


class Patient:
    """A watchdog that leaves the tests' process alone."""

    def limit(self, timeout_s: float, complaint: str, *, renewed: bool = False) -> Any:
        return contextlib.nullcontext()


def learned_run(once: Once, exchange: str = "allreduce") -> Path:
    """Two ranks that have learned CartPole to some extent, observations normalised. Not to be changed: copy it.

    By all-reduce they learn the same each time. By gossip they do not, and each rank has a policy of its own.
    """

    def make(folder: Path) -> None:
        args = ["--preset", "cartpole", "--normalise-observations", "--exchange", exchange, "--total-steps", STEPS]
        if exchange == "gossip":
            # Each rank ends enough games to know its best policy, however slow it is and however well it plays.
            args += ["--budget", "per-rank", "--max-episode-steps", "200"]
        args += ["--out", str(folder / "run")]
        done = either().run(2, "-m", "gala_mpi", "train", *args)
        assert done.returncode == 0, done.stderr

    return once(f"learned-{exchange}", make) / "run"
