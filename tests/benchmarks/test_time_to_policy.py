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
TASKS, STEPS_S = ["pendulum", "doublependulum"], [1.0, 0.1]


def runs(program, task, step_s, **settings):
    """Those of seeds 1 to 3."""
    rows = map(json.loads, (ROOT / "benchmarks" / "results" / "time-to-policy.jsonl").read_text().splitlines())
    wanted = {"program": program[0], "ranks": program[1], "task": task, "step_s": step_s, **settings}
    by_seed = {row["run"]["seed"]: row for row in rows if row["run"] == wanted | {"seed": row["run"]["seed"]}}
    return [by_seed[seed] for seed in (1, 2, 3)]


def seconds(run):
    """Halves are rounded up."""
    return int(run["seconds"] + 0.5)


def listed(found):
    return "; ".join(f"{'' if run['reached'] else 'over '}{seconds(run):,}" for run in found)


def row(program, task):
    both = [runs(program, task, step_s) for step_s in STEPS_S]
    steps = median(run["steps"] for run in both[0])
    return f"| {' | '.join([PROGRAMS[program], *map(listed, both)])} | {steps:,} |"


@pytest.mark.parametrize("task", TASKS)
def test_the_table_is_that_of_the_raw_file(task):
    page = (ROOT / "docs" / "results" / "time-to-policy.md").read_text("utf-8")
    assert "\n".join(row(program, task) for program in PROGRAMS) in page


@pytest.mark.parametrize(("name", "settings"), [("gossip", {}), ("all-reduce", {"exchange": "allreduce"})])
def test_the_table_with_a_straggler_is_that_of_the_raw_file(name, settings):
    found = runs(("ppo", 32), "pendulum", 0.1, straggler=2, **settings)
    line = f"| {name} | {listed(found)} | {median(run['steps'] for run in found):,} |"
    assert line in (ROOT / "docs" / "results" / "gossip-vs-allreduce.md").read_text("utf-8")


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("step_s", STEPS_S)
def test_the_readme_compares_with_the_fastest_peer(task, step_s):
    medians = {name: median(map(seconds, runs(one, task, step_s))) for one, name in PROGRAMS.items()}
    peer_s, peer = min((value, name) for name, value in medians.items() if not name.startswith("gala-mpi"))
    for program in (one for one, name in PROGRAMS.items() if name.startswith("gala-mpi") or name == peer):
        missed = sum(not run["reached"] for run in runs(program, task, step_s))
        # One seed that was given up leaves the median a measured time.
        assert missed <= (program[0] == "sbx-droq" and task == "doublependulum")
    cells = f"| SAC: {medians[PROGRAMS['sac', 32]]} s | {peer}: {peer_s} s |"
    assert cells in (ROOT / "README.md").read_text("utf-8")
