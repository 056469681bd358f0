"""The manual's tables of the time to a policy, from the raw files of time_to_policy.py."""

from __future__ import annotations

import json
from statistics import median
from typing import Any

from suite.peers import SMALL_DROQ
from suite.published import RESULTS, markdown

RUNS = "time-to-policy.jsonl"
# The title of each program of time_to_policy.py.
PROGRAMS = {"model-based": "gala-mpi's model-based", "sac": "gala-mpi's SAC", SMALL_DROQ: "SBX's DroQ, small"}
COLUMNS = {"Heater": "heater", "Cstr": "cstr", "Pendulum": "pendulum"}


def timed_runs(file: str, **wanted: Any) -> list[dict[str, Any]]:
    """The rows of a raw file that have these settings, in the order of their seeds. None stands for the default."""
    rows = map(json.loads, (RESULTS / file).read_text("utf-8").splitlines())
    found = [row for row in rows if all(row["run"].get(name) == value for name, value in wanted.items())]
    return sorted(found, key=lambda row: row["run"]["seed"])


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


def time_table() -> str:
    """The times of every program and seed."""
    rows = []
    for program, title in PROGRAMS.items():
        runs = (timed_runs(RUNS, program=program, task=task) for task in COLUMNS.values())
        rows.append([title, *map(_listed, runs)])
    return markdown(["Seconds", *COLUMNS], rows)


def straggler_table() -> str:
    """PPO's times on Pendulum if one rank is half as fast as the others."""
    rows = []
    for title, exchange in (("gossip", None), ("all-reduce", "allreduce")):
        runs = timed_runs("straggler.jsonl", exchange=exchange)
        rows.append([title, _listed(runs), f"{median(run['steps'] for run in runs):,}"])
    return markdown(["Exchange", "Seconds, seeds 1 to 3", "Median steps"], rows)


def race(task: str) -> list[str]:
    """The median time of the model-based learner, and that of the peer."""
    ours, peer = (timed_runs(RUNS, program=one, task=task) for one in ("model-based", SMALL_DROQ))
    return [f"model-based: {seconds(median_run(ours))} s", f"{PROGRAMS[SMALL_DROQ]}: {seconds(median_run(peer))} s"]
