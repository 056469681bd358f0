"""A run's folder as ranks would write it, without any: for what reads one.

python benchmarks/harness/simulated_run.py runs/simulated 32     # goes on until it is ended by ctrl-C
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from gala_mpi.runs.lease import End, write_lease
from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.run_folder import create_run, rank_file, reopen_run
from gala_mpi.runs.schema import TABLES
from gala_mpi.settings import EnvironmentConfig, RecordConfig, RunConfig, TrainConfig

ALONE: Any = SimpleNamespace(
    rank=0,
    size=1,
    allgather=lambda value: [value],
    bcast=lambda value: value,
    Ibarrier=lambda: SimpleNamespace(Test=lambda: True),
)
COLUMNS = {table.name: [column.name for column in table.columns] for table in TABLES}
UPDATES_PER_S, STEPS_OF_AN_UPDATE = 10, 80


class SimulatedRun:
    """A ring of `size` ranks, an even number of which are the same distance from their mean."""

    tick_s = 0.02

    def __init__(
        self,
        folder: Path,
        size: int,
        total_steps: int = 10_000_000,
        log_info: tuple[str, ...] = (),
        simulators: int = 1,
    ) -> None:
        record = RecordConfig(out=folder, sketch_dimension=2)
        self.config = TrainConfig(
            run=RunConfig(total_steps=total_steps),
            environment=EnvironmentConfig("ALE/Pong-v5", simulators=simulators, log_info=log_info),
            record=record,
        )
        self.folder, self.size = folder, size
        self.info = create_run(self.config, ALONE)
        self.random = np.random.default_rng(1)
        self._open({})

    def _open(self, about: Mapping[str, object]) -> None:
        self.files = {}
        for rank in range(self.size):
            path = rank_file(self.folder, rank, self.info.segment)
            path.parent.mkdir(exist_ok=True)
            attributes = {
                "run_id": self.info.run_id,
                "env_id": self.config.environment.env,
                "config": self.config.as_dict(),
                "rank": rank,
                "size": self.size,
                "node": f"node-{rank // 8 + 1:02d}",
            }
            self.files[rank] = Recorder(path, {**attributes, **about}, self.config.record, seed=1)

    def resume(self, time_s: float, **about: object) -> None:
        """Begin another start, which goes on from an instant of training."""
        self.end(75)
        self.info = reopen_run(replace(self.config, run=replace(self.config.run, resume=self.folder)), ALONE)
        steps = round(time_s * UPDATES_PER_S * STEPS_OF_AN_UPDATE)
        self._open({"resumed": {"time_s": time_s, "agent_steps": steps, "updates": []}, **about})

    def tell(self, time_s: float, kind: str, *ranks: int, text: str = "") -> None:
        """An event that happens to some ranks, as rank 0 sees it; `write` flushes it."""
        for rank in ranks:
            self.files[0].append("events", time_s=time_s, update=1, kind=kind, rank=rank, text=text)

    def write(
        self, begin_s: float, end_s: float, without: Iterable[int] = (), lost: Iterable[int] = (), **more: Any
    ) -> None:
        """Rows of all ranks but `without` for these seconds of training, one a second, with `more` in them.

        The lease is touched, as ranks do each second.
        """
        # A file's time goes in ticks: what was written since the last look must be in a later one.
        time.sleep(self.tick_s)
        for rank in self.files.keys() - set(without):
            speed = 1 - 0.05 * (rank % 4)
            for second in range(math.floor(begin_s) + 1, math.floor(end_s) + 1):
                self._row(rank, second, speed, set(lost), more)
            self.files[rank].flush()
        (self.folder / "lease.json").touch()

    def _row(self, rank: int, second: int, speed: float, lost: set[int], more: Mapping[str, Any]) -> None:
        update = max(round(second * UPDATES_PER_S * speed), 1)
        when = {"time_s": float(second), "update": update}
        row = {
            "agent_steps": update * STEPS_OF_AN_UPDATE,
            "staleness": int(self.random.poisson(0.4)),
            # Two and two ranks lie opposite each other, so the mean of all is 0.
            "sketch": [(-1) ** rank * (0.3 + 0.01 * (rank // 2 % 8)), 0],
            "distance": 0.3,
            "env_index": 0,
            "length": 500,
            "episode_return": 41 / (1 + math.exp(-(second - 1500) / 300)) - 21 + self.random.normal(0, 1),
            **more,
            **when,
        }
        due = {"updates": True, "episodes": (second + rank) % 20 == 0, "sketches": second % 10 == 0}
        for name in (name for name, now in due.items() if now):
            self.append(rank, name, row)
        neighbour = (rank - 1) % self.size
        self.append(rank, "neighbours", {**row, "rank": neighbour, "lost": neighbour in lost})

    def append(self, rank: int, table: str, row: Mapping[str, Any]) -> None:
        self.files[rank].append(table, **{name: row.get(name, 0) for name in COLUMNS[table]})

    def end(self, code: int | None = 0, killed: Iterable[int] = ()) -> None:
        """Close all files but those of `killed`; note how the run has ended, if there is a code."""
        for rank in self.files.keys() - set(killed):
            self.files[rank].close()
        if code is not None:
            write_lease(self.folder, self.info.run_id, self.info.segment, End(ended=True, code=code))


def main() -> None:
    """A run that has gone on for 40 minutes, and goes on; its rank 5 dies, and rank 11 is away for a time."""
    run = SimulatedRun(Path(sys.argv[1]), int(sys.argv[2]))
    now_s = 2400
    run.write(0, now_s)
    begin = time.monotonic()
    while True:
        time.sleep(1)
        since_s = int(time.monotonic() - begin)
        gone = [rank for rank, away in ((5, since_s > 10), (11, 5 < since_s < 60)) if away]
        if since_s in (25, 62):
            run.tell(2400 + since_s, *(("lost", 5, 11) if since_s == 25 else ("back", 11)))
        run.write(now_s, 2400 + since_s, without=gone, lost=[rank for rank in gone if since_s > 25])
        now_s = 2400 + since_s


if __name__ == "__main__":
    main()
