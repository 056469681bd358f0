"""The small tables of results that stand beside a feature in the manual, each from the raw file of one script."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable
from typing import Any

from suite.published import RESULTS, markdown

Row = dict[str, Any]

LEARNERS = {"ppo": "PPO", "sac": "SAC", "model-based": "model-based"}
# The settings of robustness.py, by a row's title.
TRAININGS = {
    "SAC": "--algorithm sac --total-steps 10k",
    "SAC, `--disturb`": "--algorithm sac --total-steps 10k --disturb --history 2",
    "SAC, `--disturb --history 0`": "--algorithm sac --total-steps 10k --disturb --history 0",
    "model-based": "--algorithm model-based --total-steps 2k",
    "model-based, `--disturb`": "--algorithm model-based --total-steps 2k --disturb",
}
DISTURBANCES = {
    "Undisturbed": "none",
    "Actions 1 period late": "actions 1 period late",
    "Actuator at 80 %": "actuators at 80 %",
}
# Files of `gala-mpi-analysis learning-curves`, by a row's title.
PONG_CURVES = {"0.4.0, stopped at 15": "pong-atari-32-to-15.csv", "0.3.0": "pong-atari-32.csv"}


def rows_of(file: str, **wanted: object) -> list[Row]:
    """The rows of a raw file that have these values, in the order of their seeds."""
    rows = map(json.loads, (RESULTS / file).read_text("utf-8").splitlines())
    found = [row for row in rows if "seed" in row and wanted.items() <= row.items()]
    return sorted(found, key=lambda row: row["seed"])


def _returns(rows: Iterable[Row], digits: int) -> str:
    return ", ".join(f"{row['mean_return']:,.{digits}f}" for row in rows)


def base_controller_table() -> str:
    """The vessel's returns with and without its PI controller as the base."""
    lines = []
    for algorithm in ("ppo", "sac"):
        based = rows_of("vessel.jsonl", algorithm=algorithm, base_controller="controllers:PI")
        plain = rows_of("vessel.jsonl", algorithm=algorithm, base_controller=None)
        title = f"{LEARNERS[algorithm]}, {round(based[0]['steps'], -1):,} steps"
        lines.append([title, _returns(based, 2), _returns(plain, 2)])
    return markdown(["Learner", "From the PI controller", "From scratch"], lines)


def chain_table() -> str:
    """The vessel's returns after one start, and after a chain of short ones."""
    lines = []
    for ranks in (1, 2):
        whole = rows_of("vessel.jsonl", ranks=ranks, starts=1)
        chained = [row for row in rows_of("vessel.jsonl", ranks=ranks) if row.get("starts", 1) > 1]
        lines.append([str(ranks), _returns(whole, 2), _returns(chained, 2)])
    return markdown(["Ranks", "One start", "The chain"], lines)


def history_table() -> str:
    """SAC's returns on a pendulum whose velocity is hidden."""
    cases = {
        "without the velocity": rows_of("history.jsonl", velocity=False, history=0),
        "the same with `--history 2`": rows_of("history.jsonl", velocity=False, history=2),
        "with the velocity": rows_of("history.jsonl", velocity=True, history=0),
    }
    lines = [[title, _returns(rows, 0)] for title, rows in cases.items()]
    return markdown(["SAC on Pendulum, 8,000 steps", "Greedy returns of seeds 1 to 3"], lines)


def rate_limit_table() -> str:
    """Every learner's returns on the heater under a rate limit."""
    lines = []
    for algorithm, title in LEARNERS.items():
        rows = rows_of("rate-limit.jsonl", algorithm=algorithm, player="rank 0")
        lines.append([title, f"{rows[0]['total_steps']:,}", _returns(rows, 0)])
    return markdown(["Learner", "Steps", "Returns"], lines)


def disturbances_table() -> str:
    """The water heater's costs under disturbances, after training with and without them."""
    lines = []
    for title, settings in TRAININGS.items():
        rows = rows_of("robustness.jsonl", settings=settings)
        costs = (", ".join(f"{-row['mean_returns'][name]:.1f}" for row in rows) for name in DISTURBANCES.values())
        lines.append([title, *costs])
    return markdown(["Training", *DISTURBANCES], lines)


def topologies_table() -> str:
    """The effective neighbours of synthetic ranks."""
    rows = json.loads((RESULTS / "mixing.json").read_text("utf-8"))["rows"]
    found = {(row["topology"], row["ranks"]): row for row in rows}
    lines = []
    for topology in dict.fromkeys(row["topology"] for row in rows):
        few, many = found[topology, 8], found[topology, 32]
        cells = f"{few['neighbours']:.2g}", f"{many['neighbours']:.2g}", f"{many['messages']:.3g}"
        lines.append([f"`{topology}`", *cells])
    return markdown(["Topology", "On 8 ranks", "On 32", "Messages per rank and update, on 32"], lines)


def pong_table() -> str:
    """The default job's mean returns after so many steps, and the steps until it reached 15."""
    millions = 0.5, 1, 1.5, 2, 4, 10
    rows = []
    for title, file in PONG_CURVES.items():
        episodes = csv.DictReader((RESULTS / file).read_text("utf-8").splitlines())
        curve = [(int(episode["agent_steps"]) / 1e6, float(episode["mean_return"])) for episode in episodes]
        end = round(curve[-1][0], 2)
        returns = []
        for steps in millions:
            so_far = [mean for at, mean in curve if at <= steps]
            returns.append(f"{so_far[-1]:.1f}" if steps <= end else "")
        passed = next(at for at, mean in curve if mean >= 15)
        rows.append([title, *returns, f"{passed:.2f} M"])
    return markdown(["Million steps", *map(str, millions), "Steps to 15"], rows)
