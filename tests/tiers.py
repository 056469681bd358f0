"""Which tests `make test` leaves to `make test-rest`: those marked `extended` here, or by themselves.

`make test` has ten minutes on two cores, one MPI library, no root and no system package. To tune it, change the tables
below; both targets end with their slowest files and tests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

# Tests that need root, a system package, a tracker or both MPI libraries: by a fixture, or by a part of their id.
NEEDY_FIXTURES = {"browser_page", "cluster", "mpis", "slurm", "small_disk", "tmux"}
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
# Left out for their time: those marked `slow`, and those with one of these in their id.
LONG = (
    "benchmarks/test_thin.py",
    "benchmarks/test_evidence.py",
    "test_analysis.py::test_drawings_come_out",
    "test_analysis.py::test_runs_of_a_group",
    "test_environments.py::test_a_game_without_fire",
    "test_examples.py::test_gossip_is_as_accurate",
    "test_extras.py::test_box2d_mujoco",
    "test_mailbox.py::test_every_message_over_tcp",
    "test_old_solvers.py::test_the_instances_of_two",
    "test_resume.py::test_a_run_that_still_goes_on",
    "test_resume.py::test_ranks_that_average_the_gradients_of_ppo",
    "test_roster.py::test_leaders_that_fall_silent",
    "test_solver_team_jobs.py::test_agents_learn",
    "test_solver_team_jobs.py::test_an_error_quotes",
    "test_solver_ranks.py::test_a_killed_rank_takes",
    "test_strangers.py::test_damaged_metrics",
    "test_training.py::test_every_rank_ends_when_one_is_ten",
    "test_user_code.py::test_a_start_that_is_ended",
    "test_strangers.py::test_damaged_inputs",
)
# Of a parametrised test that starts ranks, `make test` runs so many cases.
CASES_WITH_RANKS = 1
# In `make test` whatever time they take, as are those marked `check`.
KEPT = (
    "test_scaling.py::test_eight_ranks_learn",
    "test_resume.py::test_cartpole_is_solved_by_a_run_that_was_stopped",
)


def mark_extended(items: Iterable[pytest.Item]) -> None:
    """Mark the tests that `make test` leaves out. Those that start ranks must have the mark `job` already."""
    cases: Counter[str] = Counter()
    for item in items:
        if _is_needy(item):
            item.add_marker("extended")
            continue
        function = item.nodeid.partition("[")[0]
        cases[function] += item.get_closest_marker("job") is not None
        long = item.get_closest_marker("slow") or _among(item, LONG) or cases[function] > CASES_WITH_RANKS
        if long and not (item.get_closest_marker("check") or _among(item, KEPT)):
            item.add_marker("extended")


def _is_needy(item: pytest.Item) -> bool:
    second_mpi = hasattr(item, "callspec") and item.callspec.params.get("mpi") == "openmpi"
    if item.get_closest_marker("gpu"):
        return True
    return second_mpi or _among(item, NEEDY) or not NEEDY_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


def _among(item: pytest.Item, parts: Iterable[str]) -> bool:
    return any(part in item.nodeid for part in parts)
