"""The manual's tables on budgets, from the lists `budgets` and `hand-over`."""

from __future__ import annotations

from statistics import median

from suite.results import AUTO_CHOICE
from suite.tables.common import grouped, list_scores, markdown, published, raw_file
from suite.tasks import TASKS

FACTORS = (0.0333, 0.1, 1.0)
LONG_FACTOR = 4.0
LETTERS = {"model-based": "M", "sac": "S", "ppo": "P"}
# A choice is as good as the best algorithm if its median is within this of that one's.
TOLERANCE = 0.05


def _scores(label: str, task: str, factor: float) -> list[float]:
    return [run.score for run in published("budgets", task=task, label=label, budget_factor=factor)]


def _better_algorithm(chosen: str, task: str, factor: float) -> str:
    """Name the algorithm that is clearly better, with its median. One without this budget has its largest."""
    medians = {}
    for algorithm in LETTERS:
        by_budget = [_scores(algorithm, task, smaller) for smaller in FACTORS if smaller <= factor]
        if largest := next(filter(None, reversed(by_budget)), None):
            medians[algorithm] = median(largest)
    best = max(medians, key=lambda algorithm: medians[algorithm])
    return f" **({LETTERS[best]} {medians[best]:z.2f})**" if medians[best] > medians[chosen] + TOLERANCE else ""


def auto_table() -> str:
    """Tabulate auto's choice and scores for each task and budget, with two rows of counts."""
    columns = [[*TASKS, f"tasks within {TOLERANCE:g} of the best", "runs below 0"]]
    for factor in FACTORS:
        choices = {
            run.task: run.get("choice") for run in published("budgets", method=AUTO_CHOICE, budget_factor=factor)
        }
        scores = {task: _scores(choices[task], task, factor) for task in TASKS}
        better = {task: _better_algorithm(choices[task], task, factor) for task in TASKS}
        cells = [f"{LETTERS[choices[task]]} {list_scores(scores[task])}{better[task]}" for task in TASKS]
        everything = [score for seeds in scores.values() for score in seeds]
        near = sum(not text for text in better.values())
        below = sum(round(score, 2) < 0 for score in everything)
        columns.append([*cells, f"{near} of {len(TASKS)}", f"{below} of {len(everything)}"])
    return markdown(["Task", "A thirtieth", "A tenth", "The whole budget"], zip(*columns, strict=True))


def long_table() -> str:
    """Tabulate PPO's median with the suite's budget, and its scores with four times as much."""
    rows = []
    for task in TASKS:
        usual = median(_scores("ppo", task, 1.0))
        longer = (list_scores(_scores(label, task, LONG_FACTOR)) for label in ("ppo", "ppo, lambda 0.9"))
        rows.append([task, list_scores([usual]), *longer])
    return markdown(["Task", "The budget, median", "Four times", "Four times, lambda 0.9"], rows)


def hand_over_gain() -> str:
    """Return the most by which the median after a hand-over exceeds that of the better of its two learners."""
    gains = []
    for runs in grouped(raw_file("hand-over"), "task", "label").values():
        task = runs[0].task
        first = median(_scores("model-based", task, FACTORS[0]))
        second = median(_scores(runs[0].settings["algorithm"], task, runs[0].budget_factor))
        gains.append(median(run.score for run in runs) - max(first, second))
    return list_scores([max(gains)])
