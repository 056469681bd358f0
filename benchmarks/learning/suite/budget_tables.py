"""The rows of the manual's tables on budgets, from the raw files of budgets.py, hand_over.py and the suite."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from suite.results import Run, read
from suite.tasks import TASKS

RUNS = "budgets.jsonl"
CHOICES = "budgets-auto.json"
HAND_OVERS = "hand-over.jsonl"
FACTORS = (0.0333, 0.1, 1.0)
LONG_FACTOR = 4.0
# PPO's settings for each label of its long runs.
LONG_RUNS: dict[str, dict[str, Any]] = {"ppo": {}, "ppo, lambda 0.9": {"gae_lambda": 0.9}}
# Only these also have long runs with other settings than the default.
COMPARED = ("film", "frozenlake", "halfcheetah", "hopper")
# Of the suite's budget, what the learner that takes over has together with the first one.
SHARES = {"ppo": 1.0, "sac": 0.1}
SEEDS = (1, 2, 3)
# So the clock plays no part.
FIXED_RATIOS: dict[str, dict[str, Any]] = {"model-based": {"replay_ratio": 1}, "sac": {"replay_ratio": 2}, "ppo": {}}
LETTERS = {"model-based": "M", "sac": "S", "ppo": "P"}
# A choice is as good as the best algorithm if its median is within this of that one's.
TOLERANCE = 0.05


def scores(runs: Sequence[Run], label: str, task: str, factor: float) -> list[float]:
    """Return the scores of the seeds, in their order."""
    own = [run for run in runs if (run.label, run.task, run.budget_factor) == (label, task, factor)]
    return [run.score for run in sorted(own, key=lambda run: run.seed)]


def listed(values: Sequence[float]) -> str:
    """Return scores as the text of a cell."""
    return ", ".join(f"{value:z.2f}" for value in values)


def better_algorithm(runs: Sequence[Run], chosen: str, task: str, factor: float) -> str:
    """Name the algorithm that is clearly better, with its median. One without this budget has its largest."""
    medians = {}
    for algorithm in LETTERS:
        found = [scores(runs, algorithm, task, smaller) for smaller in FACTORS if smaller <= factor]
        if largest := next(filter(None, reversed(found)), None):
            medians[algorithm] = median(largest)
    best = max(medians, key=lambda algorithm: medians[algorithm])
    return f" **({LETTERS[best]} {medians[best]:z.2f})**" if medians[best] > medians[chosen] + TOLERANCE else ""


def auto_rows(folder: Path) -> list[list[str]]:
    """Return a row for each task, with auto's choice and scores at each budget, and two rows of counts."""
    runs = read(folder / RUNS)
    chosen = json.loads((folder / CHOICES).read_text("utf-8"))
    columns = [[*TASKS, f"tasks within {TOLERANCE:g} of the best", "runs below 0"]]
    for place, factor in enumerate(FACTORS):
        algorithms = {task: chosen[task][place] for task in TASKS}
        found = {task: scores(runs, algorithm, task, factor) for task, algorithm in algorithms.items()}
        better = {task: better_algorithm(runs, algorithm, task, factor) for task, algorithm in algorithms.items()}
        cells = [f"{LETTERS[algorithms[task]]} {listed(found[task])}{better[task]}" for task in TASKS]
        everything = [score for seeds in found.values() for score in seeds]
        near = sum(not text for text in better.values())
        below = sum(round(score, 2) < 0 for score in everything)
        columns.append([*cells, f"{near} of {len(TASKS)}", f"{below} of {len(everything)}"])
    return [list(row) for row in zip(*columns, strict=True)]


def long_rows(folder: Path) -> list[list[str]]:
    """Return PPO's median with the suite's budget, and its scores with four times as much under each of LONG_RUNS."""
    runs = read(folder / RUNS)
    rows = []
    for task in TASKS:
        usual = median(scores(runs, "ppo", task, 1.0))
        rows.append([task, listed([usual]), *(listed(scores(runs, label, task, LONG_FACTOR)) for label in LONG_RUNS)])
    return rows


def hand_over_gain(folder: Path) -> str:
    """Return the most by which the median after a hand-over exceeds that of the better of its two learners."""
    alone = read(folder / RUNS)
    handed = read(folder / HAND_OVERS)
    gains = []
    for task, (algorithm, share) in product({run.task for run in handed}, SHARES.items()):
        first = median(scores(alone, "model-based", task, FACTORS[0]))
        second = median(scores(alone, algorithm, task, share))
        gains.append(median(scores(handed, f"handed to {algorithm}", task, share)) - max(first, second))
    return listed([max(gains)])
