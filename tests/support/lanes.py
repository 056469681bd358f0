"""The order of the tests: long ones begin first, and those that wait run beside those that compute.

xdist's `worksteal` gives each worker one consecutive, equal part of the list, its lane. A worker that is done takes
tests from the end of another's. A long test that came last would run alone, on an idle machine.
"""

from __future__ import annotations

import pytest

# These mostly wait, and each worker that has one starts a Slurm of its own.
SLURM = "/test_slurm.py"
# These take long too, as do those marked `slow`.
EARLY = (
    "test_32_ranks_start",
    "test_cartpole_is_solved",
    "test_eight_ranks_learn",
    "test_every_message_over_tcp",
    "test_a_rank_that_stops_is_named",
    "/test_cluster.py",
    "/test_lost_neighbours.py",
    "/test_thin.py",
)


def in_lanes(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """The same tests, ordered for so many workers."""
    slurm, early, others = [], [], []
    for item in items:
        long = item.get_closest_marker("slow") or any(part in item.nodeid for part in EARLY)
        (slurm if SLURM in item.nodeid else early if long else others).append(item)
    # Some lanes begin with neither, and keep the cores busy meanwhile.
    width = (workers + 2) // 3
    heads = [group[lane::width] for group in (slurm, early) if group for lane in range(width)]
    ordered: list[pytest.Item] = []
    for lane, head in enumerate(heads):
        room = max((len(items) - len(ordered)) // max(workers - lane, 1) - len(head), 0)
        ordered += head + others[:room]
        del others[:room]
    return ordered + others
