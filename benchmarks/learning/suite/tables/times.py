"""The manual's tables of the time to a policy, from the lists `time-to-policy` and `straggler`."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from suite.results import Run
from suite.tables.common import markdown, published

MODEL_BASED = "gala-mpi's model-based"
PEER = "SBX's DroQ, small"
COLUMNS = {"Heater": "heater", "Cstr": "cstr", "Pendulum": "pendulum"}


def _seconds(time_s: float, *, reached: bool) -> str:
    """Round a time, with halves rounded up. That of a run that was given up is only a lower bound."""
    return f"{'' if reached else 'over '}{int(time_s + 0.5):,}"


def _list_times(runs: Sequence[Run]) -> str:
    return "; ".join(_seconds(run.get("seconds"), reached=run.get("reached")) for run in runs)


def median_time(runs: Sequence[Run]) -> str:
    """Return the median time. It is a lower bound if the order depends on a run that was given up."""
    faster_half = sorted(runs, key=lambda run: run.get("seconds"))[: len(runs) // 2 + 1]
    return _seconds(faster_half[-1].get("seconds"), reached=all(run.get("reached") for run in faster_half))


def time_table() -> str:
    """Tabulate the times of every learner and seed."""
    rows = [
        [label, *(_list_times(published("time-to-policy", label=label, task=task)) for task in COLUMNS.values())]
        for label in (MODEL_BASED, "gala-mpi's SAC", PEER)
    ]
    return markdown(["Seconds", *COLUMNS], rows)


def straggler_table() -> str:
    """Tabulate PPO's times on Pendulum if one rank is half as fast as the others."""
    rows = []
    for title, exchange in (("gossip", "gossip"), ("all-reduce", "allreduce")):
        runs = published("straggler", exchange=exchange)
        rows.append([title, _list_times(runs), f"{median(run.steps for run in runs):,}"])
    return markdown(["Exchange", "Seconds, seeds 1 to 3", "Median steps"], rows)


def straggler_race() -> list[str]:
    """Return the cells with the median times of gossip and of all-reduce, if one rank is half as fast."""
    gossip, allreduce = (median_time(published("straggler", exchange=name)) for name in ("gossip", "allreduce"))
    return [f"gossip: {gossip} s", f"all-reduce: {allreduce} s"]
