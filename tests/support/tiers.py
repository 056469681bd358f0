"""Which tests `make test` leaves to `make test-rest`: those marked `extended` here, or by themselves.

`make test` has 150 seconds on two cores, one MPI library, no root and no system package. To tune it, mark tests
`extended` or change the tables below. Of tests that start ranks, those marked `check` stay in it.

That allows about 200 CPU seconds in tests. A costly test stays only if its subsystem needs it there. Move all tests
that share a run through `once`, or the next one pays for it. To move only some cases, mark them `extended`. If cores
were idle, start long tests earlier in lanes.py, or raise WORKERS in the Makefile.

CI has time for only a part of the rest, `make test-brief`. That leaves out the tests marked `slow`, and those marked
`further_case` here. It too has a budget: about 2,200 CPU seconds in tests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

# Tests that need root, a system package, a tracker or both MPI libraries: by a fixture, or by a part of their id.
NEEDY_FIXTURES = {"browser_page", "cluster", "mpis", "openfoam", "slurm", "small_disk", "tmux"}
NEEDY = (
    "jobs/test_slurm.py",
    "gossip/test_cluster.py",
    "test_room.py::test_commands_refuse",
    "test_room.py::test_the_library_refuses",
    "test_convert.py::test_h5dump",
    "test_convert.py::test_mlflow",
    "test_convert.py::test_tensorboard",
    "test_convert.py::test_wandb",
)
# Of a parametrised test that starts ranks, `make test` runs so many cases.
CASES_WITH_RANKS = 1
# What these test depends on the MPI library, so `make test-brief` runs a case on each.
CLOSE_TO_MPI = ("tests/gossip/", "tests/mpi/")


def mark_extended(items: Iterable[pytest.Item]) -> None:
    """Mark the tests that `make test` leaves out. Those that start ranks must have the mark `job` already."""
    cases: Counter[str] = Counter()
    for item in items:
        if _is_needy(item):
            item.add_marker("extended")
            continue
        function = item.nodeid.partition("[")[0].removeprefix("tests/")
        cases[function] += item.get_closest_marker("job") is not None
        long = item.get_closest_marker("slow") or cases[function] > CASES_WITH_RANKS
        if long and not item.get_closest_marker("check"):
            item.add_marker("extended")


def mark_further_cases(items: Iterable[pytest.Item]) -> None:
    """Mark all cases but the first of each test that has the mark `job`."""
    seen = set()
    for item in items:
        if item.get_closest_marker("job"):
            test = item.nodeid.partition("[")[0], _among(item, CLOSE_TO_MPI) and _is_on_second_mpi(item)
            if test in seen:
                item.add_marker("further_case")
            seen.add(test)


def _is_needy(item: pytest.Item) -> bool:
    if item.get_closest_marker("gpu") or _is_on_second_mpi(item):
        return True
    return _among(item, NEEDY) or not NEEDY_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


def _is_on_second_mpi(item: pytest.Item) -> bool:
    return hasattr(item, "callspec") and item.callspec.params.get("mpi") == "openmpi"


def _among(item: pytest.Item, parts: Iterable[str]) -> bool:
    return any(part in item.nodeid for part in parts)
