"""Tables of scores: those that the runner prints, and the manual's on the suite."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from statistics import median
from typing import NamedTuple

from gala_mpi.units import format_count
from suite.peers import DROQ, STABLE_BASELINES
from suite.results import Run
from suite.tables.common import aggregate, list_scores, markdown, matching, published, raw_file
from suite.tasks import DISCRETE, FURTHER_TASKS, GROUPS, TASKS, TASKS_AND_PROBES, find_task

HELD_OUT = GROUPS["held-out"]
CONTINUOUS = [name for name in HELD_OUT if name not in DISCRETE]


def score_tables(runs: Sequence[Run]) -> Iterator[str]:
    """Yield Markdown with every seed's score: one table of the tuning tasks, and one of those held out."""
    for held_out, title in ((False, "tuning task"), (True, "held-out task")):
        if chosen := [run for run in runs if find_task(run.task).held_out == held_out]:
            tasks = [task for task in TASKS_AND_PROBES if any(run.task == task for run in chosen)]
            columns = [[title, *tasks, "**IQM**", "runs below 0", "processor seconds per seed"]]
            for name in dict.fromkeys(run.column for run in chosen):
                columns.append([name, *_score_column(matching(chosen, column=name), tasks)])
            header, *rows = zip(*columns, strict=True)
            yield markdown(header, rows)


def _score_column(runs: list[Run], tasks: list[str]) -> list[str]:
    each = [matching(runs, task=task) for task in tasks]
    cells = [", ".join("failed" if run.mean_return is None else f"{run.score:z.2f}" for run in one) for one in each]
    below = f"{sum(run.score < 0 for run in runs)} of {len(runs)}"
    # A mean over other tasks, or with other weights, could not be compared with its neighbours.
    if len(set(map(len, each))) > 1:
        return [*(cell or "not run" for cell in cells), "incomplete", below, "incomplete"]
    seconds = sum(run.processor_s for run in runs) / len(each[0])
    return [*cells, aggregate([[run.score for run in one] for one in each]), below, f"{seconds:.0f}"]


class Side(NamedTuple):
    """The runs of one program in a raw file of the suite."""

    file: str
    label: str
    ranks: int = 1

    def scores(self, tasks: Iterable[str]) -> list[list[float]]:
        """Return the scores of each task's seeds, in their order."""
        own = published(self.file, label=self.label, ranks=self.ranks)
        return [[run.score for run in own if run.task == task] for task in tasks]

    def iqm(self, tasks: Iterable[str]) -> str:
        """Return the interquartile mean over these tasks, without its interval."""
        return aggregate(self.scores(tasks)).split()[0]

    def seeds(self, task: str) -> str:
        """Return the score of each seed."""
        (scores,) = self.scores([task])
        return list_scores(scores)

    def score_range(self, task: str) -> str:
        """Return the least and the greatest score of the seeds."""
        (scores,) = self.scores([task])
        return f"{min(scores):z.2f} to {max(scores):z.2f}"


PPO = Side("suite", "default")
PPO_ON_8 = Side("suite", "default", 8)
SAC_ON_8 = Side("suite-sac", "default SAC", 8)
MODEL_BASED = Side("suite-model-based", "default model-based")
LONGER_MODEL_BASED = Side("suite-model-based-long", MODEL_BASED.label)
FURTHER_PPO = Side("suite-model-based", "default")
PEER_PPO = Side("suite", STABLE_BASELINES)
PEER_SAC = Side("suite-sac-long", f"{STABLE_BASELINES} SAC")
PEER_SHORT_SAC = Side("suite-sac", f"{STABLE_BASELINES} SAC")
PEER_DROQ = Side("suite-droq", DROQ)


def suite_table(file: str, index: int) -> str:
    """Return one of the tables that the suite prints for a raw file."""
    return list(score_tables(raw_file(file)))[index]


def sac_table() -> str:
    """Tabulate our SAC with a tenth of the steps, beside the peer's with as many and our PPO with all."""
    tasks = [name for name in TASKS if name not in DISCRETE]
    tuning = [name for name in tasks if name not in HELD_OUT]
    rows = []
    for task in tasks:
        peer, ppo = (side.scores([task])[0] for side in (PEER_SHORT_SAC, PPO_ON_8))
        seeds = SAC_ON_8.seeds(task)
        rows.append([f"*{task}*" if task in HELD_OUT else task, seeds, f"{median(peer):z.2f}", f"{median(ppo):z.2f}"])
    means = [f"{side.iqm(tuning)}; *{side.iqm(CONTINUOUS)}*" for side in (SAC_ON_8, PEER_SHORT_SAC, PPO_ON_8)]
    header = [
        "task",
        "SAC on 8 ranks",
        "stable-baselines3's SAC with as many steps, median",
        "PPO on 8 ranks with ten times the steps, median",
    ]
    return markdown(header, [*rows, ["**IQM**, tuning; *held-out*", *means]])


def model_based_table() -> str:
    """Tabulate the model-based learner with a twenty-fifth of the steps, beside PPO with all."""
    tasks = {name: task for name, task in (TASKS | FURTHER_TASKS).items() if name not in DISCRETE}
    rows = []
    for name, task in sorted(tasks.items(), key=lambda item: item[1].held_out):
        seeds = MODEL_BASED.seeds(name)
        ppo = median(_ppo_scores(name))
        rows.append([f"*{name}*" if task.held_out else name, f"{task.steps // 25:,}", seeds, f"{ppo:z.2f}"])
    header = ["Task", "Steps", "Seeds 1 to 3", "PPO's median, from 25 times the steps"]
    return markdown(header, [*rows, ["median of all runs", "", *_medians_of_all_runs()]])


def model_based_ranks_table() -> str:
    """Tabulate the model-based learner on several numbers of ranks, with a fiftieth of PPO's steps on each."""
    sizes = 1, 8, 32
    rows = []
    for name in ("heater", "ks", "pendulum"):
        sides = (Side("suite-model-based-ranks", MODEL_BASED.label, ranks) for ranks in sizes)
        rows.append([name, f"{TASKS[name].steps // 50:,}", *(side.seeds(name) for side in sides)])
    return markdown(["Task", "Steps", *(format_count(ranks, "rank") for ranks in sizes)], rows)


def _ppo_scores(task: str) -> list[float]:
    (scores,) = (FURTHER_PPO if task in FURTHER_TASKS else PPO).scores([task])
    return scores


def _medians_of_all_runs() -> list[str]:
    """Return the medians of the model-based learner and of PPO, over all continuous tasks."""
    tasks = [name for name in TASKS | FURTHER_TASKS if name not in DISCRETE]
    sides = MODEL_BASED.scores(tasks), map(_ppo_scores, tasks)
    return [f"{median(chain.from_iterable(side)):.2f}" for side in sides]


def peers_table() -> str:
    """Tabulate DroQ and the peer's SAC side by side, on the held-out tasks."""
    runs = [run for side in (PEER_DROQ, PEER_SAC) for run in raw_file(side.file)]
    (table,) = score_tables([run for run in runs if run.task in HELD_OUT])
    return table


def best_of(*sides: Side) -> str:
    """Return the IQM over the continuous held-out tasks of the best median that any of `sides` has on each."""
    tasks = zip(*(side.scores(CONTINUOUS) for side in sides), strict=True)
    return aggregate([[max(map(median, task))] for task in tasks])
