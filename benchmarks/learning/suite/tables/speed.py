"""The figures of wall time, memory and reliability on the page on speed."""

from __future__ import annotations

import json
from statistics import fmean

from suite.results import RESULTS
from suite.tables.common import markdown


def memory_table() -> str:
    """Tabulate the mean memory of a rank, for each size of job."""
    results = json.loads((RESULTS / "startup.json").read_text("utf-8"))["results"]
    rows = [
        [ranks, *(f"{fmean(job[name]) / 1024:.0f} MiB" for name in ("rss_kib", "pss_kib"))]
        for ranks, job in results.items()
    ]
    return markdown(["Ranks", "Resident", "With shared pages divided"], rows)


def wall_time_lead(workload: str, peer: str) -> str:
    """Return the range over the pairs of runs of a whole job's speed over a peer's."""
    pairs = json.loads((RESULTS / "versions.json").read_text("utf-8"))[workload]["pairs"]
    ratios = [pair["ours"]["steps_per_s"] / pair[peer]["steps_per_s"] for pair in pairs]
    return f"{min(ratios):.2f} to {max(ratios):.2f}"


def resume_table() -> str:
    """Tabulate the totals of the runs that were interrupted and resumed."""
    totals = json.loads((RESULTS / "soak-resume.json").read_text("utf-8"))["totals"]
    ends = totals["ends"]
    kills = ends.get("kill one", 0) + ends.get("kill all", 0)
    signals = sum(count for end, count in ends.items() if end.startswith("SIG"))
    cells = {
        "Runs solved": f"{totals['solved']} of {totals['runs']}",
        "Kills": str(kills),
        "Signals": str(signals),
        "Most training lost": f"{totals['most_lost_s']:.2f} s",
        "Failed checks": str(len(totals["wrong"])),
    }
    return markdown(list(cells), [list(cells.values())])


def lost_ranks_table() -> str:
    """Tabulate what the survivors know and mix after each round of kills."""
    rows = [
        [
            str(act["lost"]),
            f"{act['know_of_all_lost']} of {act['living']}",
            f"{act['mixed_per_update']:.2f}",
            f"{act['least_mixed_per_update']:.2f}",
        ]
        for act in json.loads((RESULTS / "thin-32.json").read_text("utf-8"))["acts"]
    ]
    return markdown(["Ranks lost", "Survivors that know", "Messages mixed per update", "On the worst rank"], rows)
