"""The tables of each algorithm's scores by budget, from the list `budgets`."""

from __future__ import annotations

from statistics import median

from suite.tables.common import list_scores, markdown, published
from suite.tasks import TASKS

FACTORS = (0.0333, 0.1, 1.0)
LONG_FACTOR = 4.0
LETTERS = {"model-based": "M", "sac": "S", "ppo": "P"}


def _scores(label: str, task: str, factor: float) -> list[float]:
    return [run.score for run in published("budgets", task=task, label=label, budget_factor=factor)]


def algorithms_table() -> str:
    """Tabulate the median score of each algorithm that was run alone, for each task and budget."""
    rows = []
    for task in TASKS:
        cells = []
        for factor in FACTORS:
            scores = {letter: _scores(name, task, factor) for name, letter in LETTERS.items()}
            cells.append(", ".join(f"{letter} {median(seeds):z.2f}" for letter, seeds in scores.items() if seeds))
        rows.append([task, *cells])
    return markdown(["Task", "A thirtieth", "A tenth", "The whole budget"], rows)


def long_table() -> str:
    """Tabulate PPO's median with the suite's budget, and its scores with four times as much."""
    rows = []
    for task in TASKS:
        usual = median(_scores("ppo", task, 1.0))
        longer = (list_scores(_scores(label, task, LONG_FACTOR)) for label in ("ppo", "ppo, lambda 0.9"))
        rows.append([task, list_scores([usual]), *longer])
    return markdown(["Task", "The budget, median", "Four times", "Four times, lambda 0.9"], rows)
