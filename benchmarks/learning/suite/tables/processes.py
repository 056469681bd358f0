"""The manual's tables of the list `margins`."""

from __future__ import annotations

from collections.abc import Sequence

from suite.results import CONTROLLER, Run
from suite.tables.common import list_scores, markdown, published
from suite.tasks import NOMINAL, PROCESSES, find_task

LIST = "margins"
DEFAULT = "default"
# The label and the ranks of each column of the first table.
COLUMNS = {"Default": (DEFAULT, 1), "8 ranks, half the steps": (DEFAULT, 8), "`--margins 0`": ("nominal optimum", 1)}


def _ratios(runs: Sequence[Run], controller: Run, case: str, measure: str) -> str:
    return list_scores(run.measures[case][measure] / controller.measures[case][measure] for run in runs)


def _name(task: str) -> str:
    return f"*{task}*" if find_task(task).held_out else task


def stress_table() -> str:
    """Tabulate the costs on the plants that track set points, over those of their tuned controllers."""
    rows = []
    for task in (name for name in PROCESSES if name != "zone"):
        (controller,) = published(LIST, task=task, method=CONTROLLER)
        sides = [published(LIST, task=task, label=label, ranks=ranks) for label, ranks in COLUMNS.values()]
        cells = [(case, case, "return") for case in controller.measures] + [("travel under noise", "noise", "travel")]
        for title, case, measure in cells:
            ratios = [_ratios(runs, controller, case, measure) for runs in sides]
            rows.append([_name(task) if case == NOMINAL else "", title, *ratios])
    return markdown(["Plant", "Case", *COLUMNS], rows)


def zone_table() -> str:
    """Tabulate the money and the hours outside the band in the building's zone, for an episode of two days."""
    columns = [(case, measure) for case in (NOMINAL, "draught") for measure in ("money", "hours outside")]
    sides = {
        "PI with preheating": published(LIST, task="zone", method=CONTROLLER),
        "default": published(LIST, task="zone", label=DEFAULT),
    }
    rows = [
        [title, *(list_scores(run.measures[case][measure] for run in runs) for case, measure in columns)]
        for title, runs in sides.items()
    ]
    return markdown(["Zone, in two days", "Euros", "Hours outside", "Euros in a draught", "Hours outside"], rows)


def pendulum_table() -> str:
    """Tabulate the scores of ten seeds on the pendulum."""
    runs = published(LIST, task="pendulum")
    return markdown(
        ["Pendulum", "Seeds 1 to 10"], [[f"{runs[0].budget:,} steps", list_scores(run.score for run in runs)]]
    )
