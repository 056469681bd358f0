"""The manual's tables of the time to a policy, from the raw files of time_to_policy.py."""

from __future__ import annotations

import json
from statistics import median
from typing import Any

from real_plants import records

from suite.peers import DROQ, SMALL_DROQ
from suite.published import RESULTS, markdown

SEEDS = (1, 2, 3)
# The name and the ranks of each program of time_to_policy.py, by its title.
OURS = {"gala-mpi's SAC": ("sac", 32), "gala-mpi's PPO": ("ppo", 32), "gala-mpi's SAC, one simulator": ("sac", 1)}
PEERS = {
    "SBX's DroQ": ("sbx-droq", 1),
    "SBX's TQC": ("sbx-tqc", 1),
    "SBX's SAC": ("sbx-sac", 1),
    "stable-baselines3's SAC": ("sb3-sac", 1),
}
# The same for the runs with 8 simulators, and the titles of their tasks.
WITH_8 = {
    "gala-mpi's model-based": ("model-based", 8),
    "gala-mpi's SAC": ("sac", 8),
    "SBX's DroQ": (DROQ, 1),
    "SBX's DroQ, small": (SMALL_DROQ, 1),
    "MBPO, small": (records.MBPO, 1),
}
TASKS_WITH_8 = {"pendulum": "Pendulum", "heater": "Heater", "cstr": "Cstr"}


def timed_runs(program: tuple[str, int], task: str, step_s: float, **settings: Any) -> list[dict[str, Any]]:
    """The rows of time_to_policy.py for `SEEDS`. Of a repeated run, the last one counts."""
    rows = map(json.loads, (RESULTS / "time-to-policy.jsonl").read_text("utf-8").splitlines())
    wanted = {"program": program[0], "ranks": program[1], "task": task, "step_s": step_s, **settings}
    by_seed = {row["run"]["seed"]: row for row in rows if row["run"] == wanted | {"seed": row["run"]["seed"]}}
    return [by_seed[seed] for seed in SEEDS]


def seconds(run: dict[str, Any]) -> str:
    """A run's time, with halves rounded up. That of a run that was given up is only a lower bound."""
    return f"{'' if run['reached'] else 'over '}{int(run['seconds'] + 0.5):,}"


def median_run(runs: list[dict[str, Any]]) -> dict[str, Any]:
    """The run with the median time. It counts as given up if the order depends on a run that was."""
    ordered = sorted(runs, key=lambda run: run["seconds"])
    middle = len(ordered) // 2
    return ordered[middle] | {"reached": all(run["reached"] for run in ordered[: middle + 1])}


def _listed(runs: list[dict[str, Any]]) -> str:
    return "; ".join(map(seconds, runs))


def _median_steps(runs: list[dict[str, Any]]) -> str:
    return f"{median(run['steps'] for run in runs):,}"


def time_table(task: str) -> str:
    """Every program's times on a task."""
    rows = []
    for title, program in (OURS | PEERS).items():
        slow = timed_runs(program, task, 1.0)
        rows.append([title, _listed(slow), _listed(timed_runs(program, task, 0.1)), _median_steps(slow)])
    return markdown(["Program", "Seconds at 1 s a step", "Seconds at 100 ms a step", "Median steps, at 1 s"], rows)


def time_with_8_table() -> str:
    """The times of all seeds that have been run with 8 simulators."""
    runs = [json.loads(line) for line in (RESULTS / "time-to-policy-8.jsonl").read_text("utf-8").splitlines()]
    runs.sort(key=lambda row: row["run"]["seed"])
    rows = []
    for title, program in WITH_8.items():
        if own := [row for row in runs if (row["run"]["program"], row["run"]["ranks"]) == program]:
            rows.append([title, *(_listed([row for row in own if row["run"]["task"] == one]) for one in TASKS_WITH_8)])
    return markdown(["Seconds at 1 s a step", *TASKS_WITH_8.values()], rows)


def straggler_table() -> str:
    """PPO's times on Pendulum if one rank is half as fast as the others."""
    rows = []
    for title, settings in (("gossip", {}), ("all-reduce", {"exchange": "allreduce"})):
        runs = timed_runs(("ppo", 32), "pendulum", 0.1, straggler=2, **settings)
        rows.append([title, _listed(runs), _median_steps(runs)])
    return markdown(["Exchange", "Seconds, seeds 1 to 3", "Median steps"], rows)


def race(task: str, step_s: float) -> list[str]:
    """The median time of our SAC, and that of the fastest peer."""
    ours = median_run(timed_runs(("sac", 32), task, step_s))
    peers = {title: median_run(timed_runs(program, task, step_s)) for title, program in PEERS.items()}
    fastest = min(peers, key=lambda title: peers[title]["seconds"])
    return [f"SAC: {seconds(ours)} s", f"{fastest}: {seconds(peers[fastest])} s"]
