"""The file of results, with a line of JSON for each run, and its tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from gala_mpi.evaluation.estimates import PERCENTILES, RESAMPLES, interquartile_mean
from suite.peers import DROQ
from suite.raw_files import read_as
from suite.tasks import TASKS_AND_PROBES

PEER = "stable-baselines3"
# A run is a peer's if its label starts with one of these.
PEER_LABELS = (PEER, DROQ)
# A run that has failed must not drop out of the mean.
FAILED_SCORE = -1.0


@dataclass(frozen=True)
class Run:
    """One training. It equals its own result, which has `mean_return` unless it failed."""

    label: str
    ranks: int
    exchange: str
    budget_factor: float
    task: str
    seed: int
    settings: dict[str, Any]
    version: str
    mean_return: float | None = field(default=None, compare=False)
    steps: int = field(default=0, compare=False)
    processor_s: float = field(default=0.0, compare=False)
    machine: str = field(default="", compare=False)

    @property
    def budget(self) -> int:
        return max(round(self.budget_factor * TASKS_AND_PROBES[self.task].steps), 1)

    @property
    def score(self) -> float:
        return FAILED_SCORE if self.mean_return is None else TASKS_AND_PROBES[self.task].score(self.mean_return)

    @property
    def column(self) -> str:
        job = f", {self.exchange} on {self.ranks}" * (self.ranks > 1)
        return self.label + job + f", {self.budget_factor:g} x budget" * (self.budget_factor != 1)


def read(path: Path) -> list[Run]:
    """The runs in a file, if it exists. Raises ValueError."""
    return read_as(Run, path)


def aggregate(scores: Sequence[Sequence[float]]) -> str:
    """The interquartile mean of all runs; with several seeds a 95 % interval, by drawing each task's seeds again."""
    text, generator = f"{interquartile_mean(np.concatenate(scores)):.2f}", np.random.default_rng(0)
    if min(map(len, scores)) < 2:
        return text
    drawn = np.hstack([generator.choice(seeds, (RESAMPLES, len(seeds))) for seeds in scores])
    low, high = np.percentile([interquartile_mean(again) for again in drawn], PERCENTILES)
    return f"{text} ({low:.2f} to {high:.2f})"


def _column(runs: list[Run], tasks: list[str]) -> list[str]:
    each = [sorted((run for run in runs if run.task == task), key=lambda run: run.seed) for task in tasks]
    cells = [", ".join("failed" if run.mean_return is None else f"{run.score:z.2f}" for run in one) for one in each]
    below = f"{sum(run.score < 0 for run in runs)} of {len(runs)}"
    # A mean over other tasks, or with other weights, could not be compared with its neighbours.
    if len(set(map(len, each))) > 1:
        return [*(cell or "not run" for cell in cells), "incomplete", below, "incomplete"]
    seconds = sum(run.processor_s for run in runs) / len(each[0])
    return [*cells, aggregate([[run.score for run in one] for one in each]), below, f"{seconds:.0f}"]


def tables(runs: Sequence[Run]) -> Iterator[str]:
    """Markdown with every seed's score: one table of the tuning tasks, and one of those held out."""
    for held_out, title in ((False, "tuning task"), (True, "held-out task")):
        if chosen := [run for run in runs if TASKS_AND_PROBES[run.task].held_out == held_out]:
            tasks = [task for task in TASKS_AND_PROBES if any(run.task == task for run in chosen)]
            columns = [[title, "---", *tasks, "**IQM**", "runs below 0", "processor seconds per seed"]]
            for name in dict.fromkeys(run.column for run in chosen):
                columns.append([name, "---", *_column([run for run in chosen if run.column == name], tasks)])
            yield "\n".join(f"| {' | '.join(row)} |" for row in zip(*columns, strict=True))
