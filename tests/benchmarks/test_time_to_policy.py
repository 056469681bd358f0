"""The README and the page on the time to a policy show the runs of their raw file."""

import json
from statistics import median

import pytest
from conftest import ROOT

PROGRAMS = {
    ("sac", 32): "gala-mpi's SAC",
    ("ppo", 32): "gala-mpi's PPO",
    ("sac", 1): "gala-mpi's SAC, one simulator",
    ("sbx-droq", 1): "SBX's DroQ",
    ("sbx-tqc", 1): "SBX's TQC",
    ("sbx-sac", 1): "SBX's SAC",
    ("sb3-sac", 1): "stable-baselines3's SAC",
}


def seconds(program, ranks, step_s, task="pendulum"):
    """Those of each seed with default settings, in whole seconds. Halves are rounded up."""
    rows = map(json.loads, (ROOT / "benchmarks" / "results" / "time-to-policy.jsonl").read_text().splitlines())
    wanted = {"program": program, "ranks": ranks, "task": task, "step_s": step_s}
    rows = [row for row in rows if row["run"] == wanted | {"seed": row["run"]["seed"]}]
    assert all(row["reached"] for row in rows)
    return [int(row["seconds"] + 0.5) for row in rows]


def row(program, task="pendulum"):
    both = [seconds(*program, step_s, task) for step_s in (1.0, 0.1)]
    cells = [f"{median(one):,} ({min(one):,} to {max(one):,})" if one else "not run" for one in both]
    return f"| {' | '.join([PROGRAMS[program], *cells])} |"


def test_the_table_is_that_of_the_raw_file():
    page = (ROOT / "docs" / "results" / "time-to-policy.md").read_text("utf-8")
    assert "\n".join(map(row, PROGRAMS)) in page
    assert "\n".join(row(one, "doublependulum") for one in (("sac", 32), ("ppo", 32), ("sbx-sac", 1))) in page


@pytest.mark.parametrize("step_s", [1.0, 0.1])
def test_the_readme_compares_with_the_fastest_peer(step_s):
    peers = {one: name for one, name in PROGRAMS.items() if not name.startswith("gala-mpi")}
    peer_s, peer = min((median(seconds(*one, step_s)), name) for one, name in peers.items())
    cells = f"| SAC: {median(seconds('sac', 32, step_s))} s | {peer}: {peer_s} s |"
    assert cells in (ROOT / "README.md").read_text("utf-8")
