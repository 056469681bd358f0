"""Write the results of learning from their raw files into the README and the manual, and draw the plants' curves.

    python benchmarks/learning/publish.py

A page asks for a table or a figure by a comment such as `<!-- generated: headline -->`. The table below that comment,
or the figure directly after it, is replaced by what `GENERATED` makes under that name. The text around them stays as
it is, so read each page that changes.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.launch import ROOT
from real_plants import curves, records
from suite import budget_tables, guide_tables
from suite.peers import DROQ
from suite.published import RESULTS, markdown
from suite.results import PEER, aggregate, read, tables
from suite.tasks import DISCRETE, FURTHER_TASKS, TASKS
from suite.time_tables import race, straggler_table, time_table

from gala_mpi.units import count_of

DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", *sorted(DOCS.glob("*.md")), *sorted(DOCS.glob("results/*.md"))]
MARKED = re.compile(
    r"(?P<comment><!-- generated: (?P<name>[^>]+?) -->(?:\n\n)?)"
    r"(?:\|.*(?:\n\|.*)*|-?\d+\.\d+(?: to -?\d+\.\d+)?)?"
)

HELD_OUT = [name for name, task in TASKS.items() if task.held_out]
CONTINUOUS = [name for name in HELD_OUT if name not in DISCRETE]


class Side(NamedTuple):
    """The runs of one program in a raw file of the suite."""

    file: str
    label: str
    ranks: int = 1

    def scores(self, tasks: Iterable[str]) -> list[list[float]]:
        """For each task, the scores of its seeds in their order."""
        runs = sorted(read(RESULTS / f"{self.file}.jsonl"), key=lambda run: run.seed)
        own = [run for run in runs if (run.label, run.ranks) == (self.label, self.ranks)]
        return [[run.score for run in own if run.task == task] for task in tasks]

    def iqm(self, tasks: Iterable[str]) -> str:
        """The interquartile mean over these tasks, without its interval."""
        return aggregate(self.scores(tasks)).split()[0]

    def seeds(self, task: str) -> str:
        """The score of each seed."""
        (scores,) = self.scores([task])
        return ", ".join(f"{score:z.2f}" for score in scores)

    def score_range(self, task: str) -> str:
        """The least and the greatest score of the seeds."""
        (scores,) = self.scores([task])
        return f"{min(scores):z.2f} to {max(scores):z.2f}"


PPO = Side("suite", "default")
PPO_ON_8 = Side("suite", "default", 8)
SAC_ON_8 = Side("suite-sac", "default SAC", 8)
MODEL_BASED = Side("suite-model-based", "default model-based")
LONGER_MODEL_BASED = Side("suite-model-based-long", MODEL_BASED.label)
FURTHER_PPO = Side("suite-model-based", "default")
PEER_PPO = Side("suite", PEER)
PEER_SAC = Side("suite-sac-long", f"{PEER} SAC")
PEER_SHORT_SAC = Side("suite-sac", f"{PEER} SAC")
PEER_DROQ = Side("suite-droq", DROQ)

# The task, the label and the budget's factor of each row.
FILM_RUNS = {
    "50,000": ("film", "ppo", 1.0),
    "200,000": ("film", "ppo", 4.0),
    "50,000, an agent for each jet": ("filmagents", "default", 1.0),
    "50,000, an agent for each jet, lambda 0.9": ("filmagents", "agents", 1.0),
}
MUJOCO = {"hopper": "Hopper", "walker": "Walker2d", "halfcheetah": "HalfCheetah"}
# Means of ten seeds; docs/results/plants.md has the sources.
PUBLISHED = {"SimbaV2": (1050, 601, 5887), "CrossQ": (1421, 1096, 6345), "DR.Q": (1987, 1658, 8114)}
MESH_RECIPES = {
    records.NO_CONTROL: "no control",
    records.CONTROLLER: "the P controller",
    "coarse:1000": "1,000 on 1,332 cells",
    "medium:1000": "1,000 on 2,386 cells",
    "coarse:1000 fine:240": "1,000 on 1,332 cells, then 240 fine ones",
    "medium:1000 fine:240": "1,000 on 2,386 cells, then 240 fine ones",
    "fine:240": "240 fine ones alone",
}


def suite_table(file: str, index: int) -> str:
    """One of the tables that the suite prints for a raw file."""
    return _suite_tables(file)[index]


@functools.cache
def _suite_tables(file: str) -> list[str]:
    return list(tables(read(RESULTS / f"{file}.jsonl")))


def sac_table() -> str:
    """Our SAC with a tenth of the steps, beside the peer's with as many and our PPO with all."""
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
    """The model-based learner with a twenty-fifth of the steps, beside PPO with all."""
    tasks = {name: task for name, task in (TASKS | FURTHER_TASKS).items() if name not in DISCRETE}
    rows = []
    for name, task in sorted(tasks.items(), key=lambda item: item[1].held_out):
        seeds = MODEL_BASED.seeds(name)
        ppo = median(_ppo_scores(name))
        rows.append([f"*{name}*" if task.held_out else name, f"{task.steps // 25:,}", seeds, f"{ppo:z.2f}"])
    header = ["Task", "Steps", "Seeds 1 to 3", "PPO's median, from 25 times the steps"]
    return markdown(header, [*rows, ["median of all runs", "", *_medians_of_all_runs()]])


def model_based_ranks_table() -> str:
    """The model-based learner on several numbers of ranks, with a fiftieth of PPO's steps on each."""
    sizes = 1, 8, 32
    rows = []
    for name in ("heater", "ks", "pendulum"):
        sides = (Side("suite-model-based-ranks", MODEL_BASED.label, ranks) for ranks in sizes)
        rows.append([name, f"{TASKS[name].steps // 50:,}", *(side.seeds(name) for side in sides)])
    return markdown(["Task", "Steps", *(count_of(ranks, "rank") for ranks in sizes)], rows)


def _ppo_scores(task: str) -> list[float]:
    (scores,) = (FURTHER_PPO if task in FURTHER_TASKS else PPO).scores([task])
    return scores


def _medians_of_all_runs() -> list[str]:
    """Those of the model-based learner and of PPO, over all continuous tasks."""
    tasks = [name for name in TASKS | FURTHER_TASKS if name not in DISCRETE]
    sides = MODEL_BASED.scores(tasks), map(_ppo_scores, tasks)
    return [f"{median(chain.from_iterable(side)):.2f}" for side in sides]


def peers_table() -> str:
    """DroQ and the peer's SAC side by side, on the held-out tasks."""
    runs = [run for side in (PEER_DROQ, PEER_SAC) for run in read(RESULTS / f"{side.file}.jsonl")]
    (table,) = tables([run for run in runs if run.task in HELD_OUT])
    return table


def best_of(*sides: Side) -> str:
    """The interquartile mean over the continuous held-out tasks of the best median that any of `sides` has on each."""
    tasks = zip(*(side.scores(CONTINUOUS) for side in sides), strict=True)
    return aggregate([[max(map(median, task))] for task in tasks])


def interval(side: Side) -> str:
    """The interval of the interquartile mean over the continuous held-out tasks."""
    return aggregate(side.scores(CONTINUOUS)).partition("(")[2].rstrip(")")


def plants_table() -> str:
    """Every player's last returns on the real plants."""
    header, *rows = curves.table(records.read(RESULTS / "plants.jsonl"))
    return markdown(header, rows)


def meshes_table() -> str:
    """The returns on the cylinder's fine mesh, for each recipe."""
    rows = []
    for recipe, title in MESH_RECIPES.items():
        runs = guide_tables.rows_of("meshes.jsonl", recipe=recipe)
        rows.append([title, "; ".join(f"{run['mean_return']:z.1f}" for run in runs)])
    return markdown(["Actions in training", "Return on 5,284 cells"], rows)


def film_table() -> str:
    """The shares of the film's uncontrolled cost that PPO leaves, also with an agent for each jet."""
    runs = [*read(RESULTS / budget_tables.RUNS), *read(RESULTS / "suite-film-agents.jsonl")]
    rows = []
    for title, key in FILM_RUNS.items():
        own = sorted((run for run in runs if (run.task, run.label, run.budget_factor) == key), key=lambda run: run.seed)
        shares = [100 * (run.mean_return or math.nan) / TASKS["film"].baseline for run in own]
        rows.append([title, "; ".join(f"{share:.1f} %" for share in shares)])
    return markdown(["The default PPO, with so many steps of the solver", "Seeds 1 to 3"], rows)


def mujoco_table() -> str:
    """SAC's returns after 50,000 steps of the three MuJoCo tasks."""
    runs = sorted(read(RESULTS / "suite-sac-mujoco.jsonl"), key=lambda run: run.seed)
    cells = ["; ".join(f"{run.mean_return:,.0f}" for run in runs if run.task == task) for task in MUJOCO]
    published = ([title, *(f"{value:,}" for value in values)] for title, values in PUBLISHED.items())
    return markdown(["After 50,000 steps", *MUJOCO.values()], [["our SAC, seeds 1 to 3", *cells], *published])


def budget_table(header: Sequence[str], rows_of: Callable[[Path], list[list[str]]]) -> str:
    """One of the tables on budgets."""
    return markdown(["Task", *header], rows_of(RESULTS))


def imagination_lead() -> str:
    """The range over the sizes of the kernel's lead over JAX."""
    ratios = [size["ratio"] for size in json.loads((RESULTS / "imagined-steps.json").read_text("utf-8"))["sizes"]]
    return f"{min(ratios):.1f} to {max(ratios):.1f}"


def _on_plant(plant: str) -> list[str]:
    """The model-based learner's returns, and the simple controller's."""
    rows = curves.by_title(records.read(RESULTS / "plants.jsonl"))
    ours, controller = (rows[records.TITLES[player]] for player in ("model-based", records.CONTROLLER))
    return [f"model-based: {curves.cell(plant, ours)}", curves.cell(plant, controller)]


def headline() -> str:
    """The README's table."""
    rows = [
        ["[OpenFOAM's cylinder](docs/results/plants.md): return after 500 actions", *_on_plant("cylinder")],
        ["A Modelica water heater: return after 2,000 steps", *_on_plant("waterheater")],
        ["An electric motor: return after 10,000 steps", *_on_plant("motor")],
        [
            "[Score on five held-out tasks](docs/results/suite.md); 0 is no control, 1 a reference",
            f"PPO: {PPO.iqm(HELD_OUT)} on one rank, {PPO_ON_8.iqm(HELD_OUT)} on eight",
            f"stable-baselines3's PPO: {PEER_PPO.iqm(HELD_OUT)}",
        ],
        [
            "[Time to solve Pendulum](docs/results/time-to-policy.md) with 8 simulators, at 1 s a step",
            *race("pendulum"),
        ],
    ]
    return markdown(["Measurement", "gala-mpi", "Compared with"], rows)


GENERATED: dict[str, Callable[[], str]] = {
    "headline": headline,
    "suite, tuning": partial(suite_table, "suite", 0),
    "suite, held out": partial(suite_table, "suite", 1),
    "32 ranks, tuning": partial(suite_table, "suite-ranks", 0),
    "32 ranks, held out": partial(suite_table, "suite-ranks", 1),
    "relay, one group": partial(Side("suite-relay", "relayed", 32).score_range, "gantry"),
    "relay, four groups": partial(Side("suite-relay", "4 nodes", 32).score_range, "gantry"),
    "no relay": partial(Side("suite-relay", "plain", 32).score_range, "gantry"),
    "model-based": model_based_table,
    "model-based, ranks": model_based_ranks_table,
    "model-based, longer film": partial(LONGER_MODEL_BASED.score_range, "film"),
    "SAC": sac_table,
    "SAC's interval": partial(interval, SAC_ON_8),
    "peers, held out": peers_table,
    "peer's SAC, film": partial(PEER_SAC.score_range, "film"),
    "peer's PPO, continuous": partial(PEER_PPO.iqm, CONTINUOUS),
    "PPO, continuous": partial(PPO.iqm, CONTINUOUS),
    "PPO on 8, continuous": partial(PPO_ON_8.iqm, CONTINUOUS),
    "best of stable-baselines3": partial(best_of, PEER_PPO, PEER_SAC),
    "best of all peers": partial(best_of, PEER_PPO, PEER_SAC, PEER_DROQ),
    "time": time_table,
    "time, straggler": straggler_table,
    "plants": plants_table,
    "meshes": meshes_table,
    "film": film_table,
    "SAC, MuJoCo": mujoco_table,
    "auto": partial(budget_table, ["A thirtieth", "A tenth", "The whole budget"], budget_tables.auto_rows),
    "four times": partial(
        budget_table, ["The budget, median", "Four times", "Four times, lambda 0.9"], budget_tables.long_rows
    ),
    "hand-over": partial(budget_tables.hand_over_gain, RESULTS),
    "imagined steps": imagination_lead,
    "base controller": guide_tables.base_controller_table,
    "chain of jobs": guide_tables.chain_table,
    "history": guide_tables.history_table,
    "rate limit": guide_tables.rate_limit_table,
    "disturbances": guide_tables.disturbances_table,
    "topologies": guide_tables.topologies_table,
    "Pong": guide_tables.pong_table,
}


def current(text: str) -> str:
    """The text of a page, with all that it asks for made anew. Raises ValueError for an unknown name."""

    def renewed(found: re.Match[str]) -> str:
        if found["name"] not in GENERATED:
            raise ValueError(f"nothing is generated as {found['name']!r}; choose from {'; '.join(GENERATED)}")
        return found["comment"] + GENERATED[found["name"]]()

    return MARKED.sub(renewed, text)


def main() -> None:
    """The command line. The exit code is 2 if a page asks for something unknown."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    curves.draw(records.read(RESULTS / "plants.jsonl"), ROOT / "docs" / "figures" / "plants.svg")
    for page in PAGES:
        before = page.read_text("utf-8")
        try:
            text = current(before)
        except ValueError as error:
            parser.exit(2, f"error: {page}: {error}\n")
        if text != before:
            page.write_text(text, "utf-8")
            print(f"{page}: its results have changed; see whether its text still holds")


if __name__ == "__main__":
    main()
